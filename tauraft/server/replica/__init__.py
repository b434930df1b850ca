"""A replica: the code that runs the Raft core and manages its log, snapshots and membership.

Start with the class ``Replica`` in ``replica.py``. It handles each event in a fixed order: it receives messages,
advances Raft's timers, proposes an entry, writes the log, sends messages, applies entries, and answers callers. It
delegates to these packages and modules:

- Scheduling the handling of events: ``turn_loop``, ``pacer``.
- Deciding whether the replica may serve, save or lead: ``condition``.
- Serving no clients while a second cluster is possible: ``gate``.
- Saving work in idle namespaces: ``idle/``.
- Turning commands into log entries: ``authority``, ``proposing/``.
- Applying entries and serving reads: ``applying``, ``long_apply``, ``result_check``, ``reads``.
- Messages between members: ``wire``, ``inbox``.
- The log and snapshots: ``stored_log``, ``full_disk``, ``snapshots/``.
- The leader's work: ``leadership``, ``heartbeats``, ``clock``.
- Detecting untrustworthy peers and disks: ``member_filter``, ``disk_trust``, ``lost_tail``.
- The members' health, and leaders with slow disks: ``health/``.
- Status, metrics and log messages: ``diagnostics/``.
- Periodic maintenance, including automatic membership changes: ``maintenance/``.
- Opening and configuring a replica: ``opening``, ``replica_config``.
- The interface that ``tauraft.server.service`` uses: ``service_interface``.
"""

from tauraft.server.replica.authority import Authority, refusal, refused_to, refused_to_delegate, watch_refusal
from tauraft.server.replica.clock import Clock, LogEnd
from tauraft.server.replica.condition import Trouble
from tauraft.server.replica.diagnostics.backup_report import BackupReport
from tauraft.server.replica.diagnostics.no_leader_reason import name_of, unavailable_reason, voters_running
from tauraft.server.replica.diagnostics.old_members import start_obstacle
from tauraft.server.replica.diagnostics.rival_clusters import RIVAL_SILENCE_NS, Rival, Rivals
from tauraft.server.replica.gate import Gate
from tauraft.server.replica.health.states import HealthState, ObservedHealth, spare_voters
from tauraft.server.replica.idle.coalescer import Coalescer
from tauraft.server.replica.maintenance.old_plugin_versions import RETIRED, versions_of
from tauraft.server.replica.maintenance.periodic import Whereabouts
from tauraft.server.replica.maintenance.quota_keeper import MAX_AUTOMATIC_BYTES, capacity_bytes
from tauraft.server.replica.opening import open_replica
from tauraft.server.replica.pacer import Timing
from tauraft.server.replica.proposing.renewal_lane import is_renewal
from tauraft.server.replica.reads import confirm_read
from tauraft.server.replica.replica import Replica
from tauraft.server.replica.replica_config import ReplicaConfig
from tauraft.server.replica.service_interface import LeaderInfo, ServedReplica, Suspension
from tauraft.server.replica.snapshots.compaction import LAST_S
from tauraft.server.replica.snapshots.mover import SnapshotMover, run_at_once
from tauraft.server.replica.snapshots.progress import Progress
from tauraft.server.replica.stored_log import entries_after

__all__ = [
    "Authority", "BackupReport", "Clock", "Coalescer", "HealthState", "LeaderInfo", "ObservedHealth", "Progress", "Replica", "ReplicaConfig", "Rival", "ServedReplica", "SnapshotMover", "Suspension", "Timing",
    "Whereabouts", "confirm_read", "is_renewal", "name_of", "open_replica", "refusal", "refused_to", "run_at_once", "spare_voters", "start_obstacle", "unavailable_reason", "voters_running",
    "refused_to_delegate", "watch_refusal", "MAX_AUTOMATIC_BYTES", "capacity_bytes", "RETIRED", "versions_of", "entries_after", "LAST_S",
    "Trouble", "LogEnd", "Gate", "Rivals", "RIVAL_SILENCE_NS",
]  # fmt: skip
