"""A replica: the code that runs the Raft core and manages its log, snapshots and membership.

Start with the class ``Replica`` in ``replica.py``. It handles each event in a fixed order: it receives messages,
advances Raft's timers, proposes an entry, writes the log, sends messages, applies entries, and answers callers. It
creates the following parts, and gives each one only the parts that it needs. Code outside this package takes parts too,
unless it assembles a node or reports on all of it.

- Who leads and who the members are: ``roster``.
- Taking commands and reads: ``intake``.
- Performing the Raft core's output: ``output``, ``outbox``.
- Scheduling the handling of events: ``turn_loop``, ``pacer``.
- Deciding whether the replica may serve, save or lead: ``condition``, ``availability``.
- Serving no clients while a second cluster is possible: ``gate``.
- Saving work in idle namespaces: ``idle/``.
- Turning commands into log entries: ``authority``, ``proposing/``.
- Applying entries and serving reads: ``applying``, ``long_apply``, ``result_check``, ``reads``.
- Messages between members: ``wire``, ``inbox``.
- The log and snapshots: ``stored_log``, ``full_disk``, ``snapshots/``, ``repair``.
- The leader's work: ``leading``, ``leadership``, ``heartbeats``, ``heartbeat_exchange``, ``clock``.
- Detecting untrustworthy peers and disks: ``member_filter``, ``disk_trust``, ``lost_tail``.
- The members' health, and leaders with slow disks: ``health/``.
- Status, metrics and log messages: ``diagnostics/``.
- Periodic maintenance, including automatic membership changes: ``maintenance/``.
- Opening and configuring a replica: ``opening``, ``replica_config``.
- The interface that ``tauraft.server.service`` uses: ``service_interface``.
"""

from tauraft.server.replica.applying import Applying
from tauraft.server.replica.authority import Authority, refusal, refused_to, refused_to_delegate, watch_refusal
from tauraft.server.replica.availability import Availability, Suspension
from tauraft.server.replica.clock import Clock, ClusterClock, LogEnd
from tauraft.server.replica.condition import Trouble
from tauraft.server.replica.diagnostics.backup_report import BackupReport
from tauraft.server.replica.diagnostics.no_leader_reason import voters_running
from tauraft.server.replica.diagnostics.rival_clusters import RIVAL_SILENCE_NS, Rival, Rivals
from tauraft.server.replica.gate import Gate
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.health.states import HealthState, ObservedHealth, spare_voters
from tauraft.server.replica.idle.coalescer import Coalescer
from tauraft.server.replica.inbox import Inbox
from tauraft.server.replica.intake import Intake, confirm_read
from tauraft.server.replica.leading import Leading
from tauraft.server.replica.maintenance.maintenance import Maintenance
from tauraft.server.replica.maintenance.old_plugin_versions import RETIRED, versions_of
from tauraft.server.replica.maintenance.quota_keeper import MAX_AUTOMATIC_BYTES, QuotaKeeper, capacity_bytes
from tauraft.server.replica.maintenance.upgrades import Upgrades
from tauraft.server.replica.opening import open_replica
from tauraft.server.replica.pacer import Timing
from tauraft.server.replica.proposing.renewal_lane import is_renewal
from tauraft.server.replica.proposing.stops import Stops
from tauraft.server.replica.replica import Replica
from tauraft.server.replica.replica_config import ReplicaConfig
from tauraft.server.replica.result_check import ResultCheck
from tauraft.server.replica.roster import LeaderInfo, Roster, Whereabouts
from tauraft.server.replica.service_interface import ServedReplica
from tauraft.server.replica.snapshots.compaction import LAST_S, Compaction
from tauraft.server.replica.snapshots.mover import SnapshotMover, run_at_once
from tauraft.server.replica.snapshots.progress import Progress
from tauraft.server.replica.stored_log import StoredLog, entries_after

__all__ = [
    "Applying", "Authority", "Availability", "BackupReport", "Clock", "ClusterClock", "Coalescer", "Compaction", "Gate",
    "HealthMonitor", "HealthState", "Inbox", "Intake", "LAST_S", "LeaderInfo", "Leading", "LogEnd",
    "MAX_AUTOMATIC_BYTES", "Maintenance", "ObservedHealth", "Progress", "QuotaKeeper", "RETIRED", "RIVAL_SILENCE_NS",
    "Replica", "ReplicaConfig", "ResultCheck", "Rival", "Rivals", "Roster", "ServedReplica", "SnapshotMover", "Stops",
    "StoredLog", "Suspension", "Timing", "Trouble", "Upgrades", "Whereabouts", "capacity_bytes", "confirm_read",
    "entries_after", "is_renewal", "open_replica", "refusal", "refused_to", "refused_to_delegate", "run_at_once",
    "spare_voters", "versions_of", "voters_running", "watch_refusal",
]  # fmt: skip
