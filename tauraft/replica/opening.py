"""Opens a replica from its directory: what is read, in which order, and what is refused.

    member record   which member of which cluster this disk is (``storage.member_record``); written once, before Raft starts
    log             the hard state and the entries, opened and verified
    snapshot        the newest valid one with index >= first - 1 (SAFETY 24), or the genesis, which counts as index 0

The state machine and the membership start from the snapshot; applying the log brings both up to date. Nothing here
waits or sends: the caller passes the files, and a channel for later.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tauraft.core import EntryKind, HardState, HardStateLost, Membership, Raft, RaftConfig, SnapshotMeta
from tauraft.errors import DataDirectoryError
from tauraft.machine import Machine, PluginErrors
from tauraft.replica.clock import ClusterClock
from tauraft.replica.replica import Replica
from tauraft.replica.replica_config import ReplicaConfig
from tauraft.replica.snapshots import SnapshotMover
from tauraft.replica.stored_log import StoredLog
from tauraft.sql.history import HistoryFiles, seal_lines
from tauraft.sql.recorder import MAX_MEMORY_BYTES, Recorder
from tauraft.storage.file_system import RealFileSystem
from tauraft.storage.log_store import LogStore
from tauraft.storage.member_record import MemberRecord
from tauraft.transport.transport import Channel, FrameSink

if TYPE_CHECKING:
    from tauraft.sql.process import DatabaseProcess


def _drop(*arguments: object) -> None:
    """The replica does not exist yet; the sender repeats it."""


class _LateSink:
    """What the channel gives its frames to: while it is being opened, nobody, and then the replica."""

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
    """Raises ``LogCorrupt``, ``DataDirectoryError``, and ``PluginMissing`` if there is no other voter. ``Replica.run``
    starts it.
    """
    recovered = store.open()
    machine = Machine(parts.registry)
    machine.on_plugin_error = PluginErrors().tell
    founding = SnapshotMeta(0, 0, Membership(voters=frozenset(record.founders)))
    machine.membership = founding.membership
    snapshot = snapshots.restore_newest(machine, recovered.first_index - 1) or founding
    if snapshots.missing is not None:
        if snapshot.membership.voters == {record.me}:
            raise snapshots.missing
        machine.membership = snapshot.membership
    if snapshot.index < recovered.first_index - 1:
        raise DataDirectoryError(
            f"the log starts at entry {recovered.first_index}, and no snapshot that reaches it is intact; nothing was "
            "touched: move the namespace's folder away, and start again to rejoin as a new member"
        )
    hard_state: HardState = recovered.hard_state
    if snapshot.index > recovered.last_index or store.term(snapshot.index) != snapshot.term:
        # The last process crashed after it had stored a snapshot and before it had reset the log at it: do that now.
        # The log may be longer than the snapshot and yet differ from it, with entries that were never committed. Only
        # if it has the snapshot's last entry do the entries after that belong to it.
        if snapshot.term > hard_state.term:
            hard_state = HardState(snapshot.term)
        store.reset_at(snapshot, hard_state)
    if recovered.is_tail_suspect and snapshot.membership.voters == {record.me} and not _has_changes(store):
        raise DataDirectoryError(
            "the last record of the log is damaged, may have been acknowledged, and no other voter has it; nothing was "
            "touched: keep this data_dir, whose snapshots are Parquet files that can be read, and begin anew with another one"
        )
    log = StoredLog(store, snapshot)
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
            f"{lost}: whom this member voted for is lost, so it must not vote again; nothing was touched: move the "
            "namespace's folder away, and start again to rejoin as a new member"
        ) from lost
    cluster_clock = ClusterClock(parts.clock, int(parts.timing.election_s * 1e9))
    cluster_clock.saw_in_log(machine.now_ns, machine.wall_ns)
    sink = _LateSink()
    replica = Replica(
        record.me,
        record.cluster_id,
        raft,
        log,
        machine,
        open_channel(sink),
        cluster_clock,
        snapshots,
        _recorder(machine, snapshots, record, parts),
        parts,
        is_tail_suspect=recovered.is_tail_suspect,
    )
    replica.proposer.see_last_stamp(store)
    sink.give_to(replica)
    if snapshot.membership.voters == {record.me}:
        # According to its snapshot this is the only voter, so there is no other leader to wait for. (If the log has a
        # later membership change, this campaign fails for want of votes.)
        raft.campaign()
    if snapshots.missing is not None:
        replica.applying.stop(
            snapshots.missing
        )  # it still votes, as if an entry needed the plugin (docs/internals/releases.md)
    return replica


def _recorder(machine: Machine, snapshots: SnapshotMover, record: MemberRecord, parts: ReplicaConfig) -> Recorder:
    directory = parts.history_directory

    def open_database(directory: str | None) -> DatabaseProcess:
        from tauraft.sql.process import DatabaseProcess

        return DatabaseProcess(directory, parts.sql_memory_bytes)

    if directory is None or not parts.history_bytes:
        memory_bytes = min(parts.history_bytes, MAX_MEMORY_BYTES)
        return Recorder(machine, snapshots.run_in_worker, memory_bytes=memory_bytes, open_database=open_database)
    files = HistoryFiles(
        directory, record.cluster_id, files=RealFileSystem(), max_bytes=parts.history_bytes, seal=seal_lines
    )
    return Recorder(machine, snapshots.run_in_worker, files, directory=directory, open_database=open_database)


def _has_changes(store: LogStore) -> bool:
    """Does the log have a membership change? Then there may be other voters."""
    low = store.first_index
    while low <= store.last_index:
        entries = store.read(low, store.last_index + 1, 1 << 20)
        if any(entry.kind is EntryKind.CONFIG for entry in entries):
            return True
        low += len(entries)
    return False
