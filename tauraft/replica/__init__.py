"""A replica: the code that runs the Raft core and manages its log, snapshots and membership.

Start with the class ``Replica`` in ``replica.py``. It handles each event in a fixed order: it receives messages,
advances Raft's timers, proposes an entry, writes the log, sends messages, applies entries, and answers callers. It
delegates to these modules:

- Scheduling the handling of events: ``turn_loop``, ``pacer``.
- Saving work in idle namespaces: ``quiescence``, ``coalescer``.
- Turning commands into log entries: ``admission``, ``authority``, ``proposals``, ``proposer``.
- Applying entries and serving reads: ``applying``, ``long_apply``, ``reads``.
- Messages between members: ``wire``.
- The log and snapshots: ``stored_log``, ``compaction``, ``retention``, ``snapshots``, ``snapshot_rows``,
  ``snapshot_transfer``.
- The leader's work: ``leadership``, ``heartbeats``, ``clock``, ``withheld``, ``handover``.
- Detecting untrustworthy peers and disks: ``member_filter``, ``disk_trust``, ``lost_tail``, ``refusals``, ``rivals``.
- The members' health: ``health``, ``health_monitor``, ``health_of_cluster``, ``health_of_follower``, ``health_frames``,
  ``lag``.
- Diagnostics: ``leaderless``, ``progress``, ``durations``, ``disk_speed``, ``backup_report``.
- Periodic maintenance: ``upkeep``, ``quota_keeper``, ``old_versions``.
- Keeping live members as voters: ``membership_upkeep``, ``absences``, ``replacement``.
- Opening and configuring a replica: ``opening``, ``replica_config``.
- The interface that ``tauraft.service`` uses: ``served``.
"""

from tauraft.replica.authority import Authority, refusal, refused_to, refused_to_delegate, watch_refusal
from tauraft.replica.backup_report import BackupReport
from tauraft.replica.clock import Clock
from tauraft.replica.coalescer import Coalescer
from tauraft.replica.health import HealthState, ObservedHealth, spare_voters
from tauraft.replica.leaderless import name_of, unavailable_reason, voters_running
from tauraft.replica.old_versions import RETIRED, versions_of
from tauraft.replica.opening import open_replica
from tauraft.replica.pacer import Timing
from tauraft.replica.progress import Progress
from tauraft.replica.quota_keeper import MAX_AUTOMATIC_BYTES, capacity_bytes
from tauraft.replica.reads import confirm_read
from tauraft.replica.replica import Replica
from tauraft.replica.replica_config import ReplicaConfig
from tauraft.replica.rivals import Rival
from tauraft.replica.served import LeaderInfo, ServedReplica, Suspension
from tauraft.replica.snapshots import SnapshotMover, run_at_once
from tauraft.replica.upkeep import Whereabouts

__all__ = [
    "Authority", "BackupReport", "Clock", "Coalescer", "HealthState", "LeaderInfo", "ObservedHealth", "Progress", "Replica", "ReplicaConfig", "Rival", "ServedReplica", "SnapshotMover", "Suspension", "Timing",
    "Whereabouts", "confirm_read", "name_of", "open_replica", "refusal", "refused_to", "run_at_once", "spare_voters", "unavailable_reason", "voters_running",
    "refused_to_delegate", "watch_refusal", "MAX_AUTOMATIC_BYTES", "capacity_bytes", "RETIRED", "versions_of",
]  # fmt: skip
