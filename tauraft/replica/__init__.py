"""A replica: the code that runs the Raft core and manages its log, snapshots and membership."""

from tauraft.replica.authority import Authority, refusal, refused_to, refused_to_delegate, watch_refusal
from tauraft.replica.clock import Clock
from tauraft.replica.coalescer import Coalescer
from tauraft.replica.health import HealthState, ObservedHealth, spare_voters
from tauraft.replica.leaderless import name_of, unavailable_reason, voters_running
from tauraft.replica.opening import open_replica
from tauraft.replica.pacer import Timing
from tauraft.replica.progress import Progress
from tauraft.replica.reads import confirm_read
from tauraft.replica.replica import Replica
from tauraft.replica.replica_config import ReplicaConfig
from tauraft.replica.rivals import Rival
from tauraft.replica.served import LeaderInfo, ServedReplica, Suspension
from tauraft.replica.snapshots import SnapshotMover, run_at_once
from tauraft.replica.upkeep import Whereabouts

__all__ = [
    "Authority", "Clock", "Coalescer", "HealthState", "LeaderInfo", "ObservedHealth", "Progress", "Replica", "ReplicaConfig", "Rival", "ServedReplica", "SnapshotMover", "Suspension", "Timing",
    "Whereabouts", "confirm_read", "name_of", "open_replica", "refusal", "refused_to", "run_at_once", "spare_voters", "unavailable_reason", "voters_running",
    "refused_to_delegate", "watch_refusal",
]  # fmt: skip
