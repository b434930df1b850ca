"""Opens a replica from its directory, and refuses to start it if the stored data is unsafe to use.

The inputs are:

- The member record, which says which member of which cluster owns this directory (``storage.member_record``). It is
  written once, before Raft starts.
- The log, with Raft's hard state and the entries. It is verified when it is opened.
- The newest valid snapshot that leaves no gap before the log's first entry (SAFETY 24). Without one, the cluster's
  initial state counts as a snapshot at index 0.

The state machine and the membership start from the snapshot, and applying the log brings both up to date. Nothing here
waits or sends. The caller passes in the files, and a function that opens the channel to other members.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tauraft.core import HardState, HardStateLost, Member, Membership, Raft, RaftConfig, SnapshotMeta
from tauraft.errors import DataDirectoryError
from tauraft.server.replica.clock import ClusterClock
from tauraft.server.replica.replica import Replica
from tauraft.server.replica.replica_config import ReplicaConfig
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.server.replica.stored_log import StoredLog, last_membership
from tauraft.server.sql.history import HistoryFiles, seal_lines
from tauraft.server.sql.recorder import MAX_MEMORY_BYTES, Recorder
from tauraft.server.state_machine import Machine, PluginErrors, RefusedTimers, levels
from tauraft.storage.file_system import RealFileSystem
from tauraft.storage.log_store import LogStore
from tauraft.storage.member_record import MemberRecord
from tauraft.transport.transport import Channel, FrameSink
from tauraft.util import system

if TYPE_CHECKING:
    from tauraft.server.sql.database import Database
    from tauraft.server.sql.process import DatabaseProcess


def _drop(*arguments: object) -> None:
    """Discard a network event that arrives before the replica exists. The sender will retry."""


class _LateSink:
    """A frame sink that discards frames until the replica has been created, and then forwards them to it."""

    def __init__(self) -> None:
        self.frames_received: Callable[[str, Any], None] = _drop
        self.peer_closed: Callable[[str], None] = _drop
        self.peer_at_work: Callable[[str], None] = _drop

    def give_to(self, replica: FrameSink) -> None:
        self.frames_received, self.peer_closed = replica.frames_received, replica.peer_closed
        self.peer_at_work = replica.peer_at_work


def open_replica(
    record: MemberRecord,
    store: LogStore,
    snapshots: SnapshotMover,
    open_channel: Callable[[FrameSink], Channel],
    parts: ReplicaConfig,
) -> Replica:
    """Recover a replica from its log and snapshots. Start the result with ``Replica.run``.

    Raises ``LogCorrupt`` or ``DataDirectoryError`` if the stored data is unusable. Raises ``PluginMissing`` if the
    snapshot needs a plugin that is not installed and this member is the only voter.
    """
    recovered = store.open()
    machine = Machine(parts.registry)
    machine.diagnostics.on_plugin_error = PluginErrors().tell
    machine.diagnostics.on_refused_timer = RefusedTimers().log
    founding = SnapshotMeta(0, 0, Membership(voters=frozenset(record.founders)))
    machine.membership = founding.membership
    snapshot = snapshots.restore_newest(machine, recovered.first_index - 1) or founding
    was_alone = snapshot.membership.voters == {record.me}
    if snapshots.missing is not None:
        if was_alone and last_membership(store, snapshot) == snapshot.membership:
            store.close()
            raise snapshots.missing
        machine.membership = snapshot.membership
    if snapshot.index < recovered.first_index - 1:
        raise DataDirectoryError(
            f"the log starts at entry {recovered.first_index}, and no intact snapshot covers the earlier entries; "
            "nothing was touched: move the namespace's folder away, and start again to rejoin as a new member"
        )
    hard_state: HardState = recovered.hard_state
    is_log_behind = snapshot.index > recovered.last_index or store.term(snapshot.index) != snapshot.term
    if recovered.is_tail_suspect and (
        _is_only_voter(record.me, snapshot.membership if is_log_behind else last_membership(store, snapshot))
    ):
        raise DataDirectoryError(
            "the last record of the log is damaged, or its last segment file is missing. Acknowledged writes may be "
            "lost, and the log names no other voter that has a copy; nothing was touched.\n"
            "  - To keep the earlier writes and raise the fencing tokens, stop all members and run `tauraft recover`. "
            "A learner may have more of the log, which `tauraft recover --dry-run` shows.\n"
            "  - If the other members have a leader, run `tauraft set-aside` here instead."
        )
    if is_log_behind:
        # The previous process crashed after it stored a snapshot, but before it reset the log to that snapshot. Reset
        # the log now. Any entries after the snapshot's index are discarded too: the log does not contain the snapshot's
        # last entry, so they were never committed.
        if snapshot.term > hard_state.term:
            hard_state = HardState(snapshot.term)
        store.reset_at(snapshot, hard_state)
    log = StoredLog(store, snapshot)
    has_old_log = machine.receipts.third_party and machine.state.level < levels.LOGS_EFFECTS
    if has_old_log and snapshot.membership.all_members() == {record.me}:
        log.hidden_through = snapshot.index  # up to 0.11.0, a sole member accepted edits at a snapshot (SAFETY 100)
    config = RaftConfig(
        me=record.me,
        cluster_id=record.cluster_id,
        election_ticks=parts.timing.election_ticks,
        heartbeat_ticks=1,
    )
    try:
        raft = Raft(config, hard_state, snapshot.membership, log, parts.random, applied=snapshot.index)
    except HardStateLost as lost:
        raise DataDirectoryError(
            f"this member has lost the record of its vote, so it must not vote again ({lost}). Nothing was touched. "
            "To rejoin as a new member, move the namespace's folder away and start again"
        ) from lost
    cluster_clock = ClusterClock(parts.clock, int(parts.timing.election_s * 1e9))
    sink = _LateSink()
    replica = Replica(
        record.cluster_id,
        raft,
        log,
        machine,
        open_channel(sink),
        cluster_clock,
        snapshots,
        _make_recorder(machine, snapshots, record, parts),
        parts,
        is_tail_suspect=recovered.is_tail_suspect,
    )
    sink.give_to(replica)
    if was_alone and snapshots.missing is None:
        # According to the snapshot, this member is the only voter, so it need not wait for another leader. (If the log
        # contains a later membership change, this campaign fails because it lacks votes.) A replay that may be
        # refused comes first, so that the refusal leaves the log as it is.
        replica.applying.when_applied(min(raft.commit, replica.results.replay_end), raft.campaign)
    if snapshots.missing is not None:
        replica.applying.stop(
            snapshots.missing
        )  # it still votes, as when a log entry needs a missing plugin (docs/internals/releases.md)
    return replica


def _is_only_voter(me: Member, membership: Membership) -> bool:
    return membership.voters | membership.outgoing == {me}


def _make_recorder(machine: Machine, snapshots: SnapshotMover, record: MemberRecord, parts: ReplicaConfig) -> Recorder:
    """Return the recorder of the member's history. Open it before ``machine`` applies an entry."""
    directory = parts.history_directory

    def open_database(directory: str | None) -> Database | DatabaseProcess:
        if not system.IS_POSIX:  # the child process needs POSIX, and a node without it is only for development
            from tauraft.server.sql.database import Database

            return Database(directory, parts.sql_memory_bytes)
        from tauraft.server.sql.process import DatabaseProcess

        return DatabaseProcess(directory, parts.sql_memory_bytes)

    if directory is None or not parts.history_bytes:
        memory_bytes = min(parts.history_bytes, MAX_MEMORY_BYTES)
        return Recorder(machine, snapshots.run_in_worker, memory_bytes=memory_bytes, open_database=open_database)
    files = HistoryFiles(
        directory, record.cluster_id, files=RealFileSystem(), max_bytes=parts.history_bytes, seal=seal_lines
    )
    return Recorder(machine, snapshots.run_in_worker, files, directory=directory, open_database=open_database)
