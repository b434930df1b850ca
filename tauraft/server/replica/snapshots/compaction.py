"""Decides when a replica takes a snapshot, and compacts the log afterwards.

At startup, a replica loads its newest snapshot and replays the log after it. A snapshot is therefore due when that
replay would take long. The replay time is estimated from the number of commands, changed rows and bytes. Counting log
entries is not enough: one entry may hold hundreds of commands, and one command may change thousands of rows.

``mover`` writes the snapshot, and ``retention`` decides how much of the log to keep for followers. A replica that
cannot take snapshots itself asks its leader for the newest one (``ask_leader``, ``offer_newest``).
"""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from tauraft.core import Index, InstallSnapshot, Member, Raft, SnapshotMeta
from tauraft.records import dataclass
from tauraft.server.replica import wire
from tauraft.server.replica.condition import condition_of
from tauraft.server.replica.result_check import ResultCheck
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.server.replica.snapshots.retention import LogRetention
from tauraft.server.replica.stored_log import StoredLog
from tauraft.server.sql.recorder import Recorder
from tauraft.server.state_machine import Machine
from tauraft.storage.log_store import StorageFull
from tauraft.storage.memory_snapshot import MemorySnapshot
from tauraft.storage.snapshot_store import SnapshotNotFound, SnapshotReader
from tauraft.transport.transport import Channel
from tauraft.util.logs import get_logger

APPLIED_POLL_S: Final = 0.05
FULL_PAUSE_S: Final = 10.0
COMMAND_BYTES: Final = 8 << 10  # applying this many bytes takes as long as applying one command
CHANGES_A_COMMAND: Final = 2  # this many changed rows take as long to apply as one command
# Writing or loading this many rows of a snapshot takes as long as applying one command. Snapshots are spaced by this
# ratio, so that at startup, replaying the log takes no longer than loading the snapshot.
ROWS_A_COMMAND: Final = 10
# Replaying this many commands takes two seconds. Up to this many rows, each row of the state counts as one command.
QUICK_REPLAY: Final = 50_000
SMALL_SNAPSHOT_COST: Final = 10_000
FEW_COMMANDS: Final = 5_000
LAST_PART: Final = 10  # on shutdown, the snapshot threshold is divided by this number
LAST_S: Final = 5.0  # how long shutdown waits for the final snapshot
_log = get_logger("tauraft.node")


@dataclass(frozen=True, slots=True)
class _Applied:
    """The state machine's progress counters at one moment, used to decide when the next snapshot is due."""

    generation: int
    index: Index
    revision: int
    size_bytes: int
    changed_rows: int
    snapshot_cost: int  # the cost of writing and reading a snapshot, measured in commands

    @classmethod
    def by(cls, machine: Machine) -> _Applied:
        rows = sum(map(len, machine.tables))
        cost = max(min(rows, QUICK_REPLAY), rows // ROWS_A_COMMAND) + machine.tables.size_bytes() // COMMAND_BYTES
        return cls(
            machine.generation,
            machine.applied_index,
            machine.state.revision,
            machine.counts.applied_bytes,
            machine.counts.changed_rows,
            cost,
        )

    def commands_since(self, machine: Machine) -> int:
        """Estimate the cost of replaying the entries that ``machine`` has applied since this object was created.

        A typical command costs 1. A command that is large or changes many rows costs more. A log entry holds any number
        of commands, and itself costs 1 more, because even an empty entry takes time to apply.
        """
        entries = machine.applied_index - self.index
        commands = max(
            machine.state.revision - self.revision,
            (machine.counts.changed_rows - self.changed_rows) // CHANGES_A_COMMAND,
        )
        return entries + commands + (machine.counts.applied_bytes - self.size_bytes) // COMMAND_BYTES


class Compaction:
    """Takes snapshots when they are due, and compacts the log.

    ``run`` is the background task. All other methods are called in the engine's event loop.
    """

    def __init__(
        self,
        raft: Raft,
        log: StoredLog,
        machine: Machine,
        snapshots: SnapshotMover,
        recorder: Recorder,
        channel: Channel,
        snapshot_commands: int,
        results: ResultCheck,
    ) -> None:
        """Set up compaction.

        ``snapshot_commands`` is roughly the number of commands between two snapshots. An expensive command counts as
        several.
        """
        self._raft, self._log, self._machine, self._results = raft, log, machine, results
        self._snapshots, self._recorder, self._channel = snapshots, recorder, channel
        self.snapshot_commands = snapshot_commands
        # A graceful shutdown leaves a snapshot that includes this entry (``old_plugin_versions``).
        self.owed_index: Index = 0
        self.lacks_space = False  # whether the last attempt of the background task found the disk full
        self._retention = LogRetention(log.store.first_index - 1, log.snapshot.index)
        self.wrote = self._retention.wrote
        self._wanted = trio.Event()
        self._tried = trio.Event()  # set after each snapshot attempt, and then replaced by a new event
        self._taking = trio.Lock()
        self._newest = _Applied.by(machine)
        # The size of the entries that were written before this process started is unknown, and may be large.
        self._may_be_long = log.last_index() > log.snapshot.index

    async def run(self) -> None:
        """Take a snapshot each time one is requested, until cancelled."""
        while True:
            await self._wanted.wait()
            pause_s = 0.0
            try:
                await self.take()
            except StorageFull as full:
                _log.warning("could not take a snapshot, and will retry: %s", full)
                pause_s = FULL_PAUSE_S
            self.lacks_space = bool(pause_s)
            # The event is set again by the next entry if a snapshot is still due, or by a caller that waits for a
            # snapshot.
            self._wanted = trio.Event()
            tried, self._tried = self._tried, trio.Event()
            tried.set()
            await trio.sleep(pause_s)

    async def take(self) -> Index:
        """Take a snapshot, compact the log, and return the snapshot's index.

        The snapshot is durable and verified when this method returns. Raise ``StorageFull`` if there is no space.
        """
        machine = self._machine
        async with self._taking:
            if condition_of(self._results.troubles).snapshot_refusal:  # the mover checks the state itself
                await trio.sleep(APPLIED_POLL_S)
                return self._log.snapshot.index
            generation, begun = machine.generation, _Applied.by(machine)
            # A start replays only the entries after the newest snapshot, even if the log still has earlier ones. Their
            # SQL history must therefore be durable before the snapshot is (SAFETY 131).
            flush = partial(self._recorder.flush, durable=True)
            try:
                meta = await self._snapshots.take(
                    machine, lambda: machine.generation == generation, before_commit=flush
                )
            except SnapshotNotFound:
                return machine.applied_index  # a newer snapshot from the leader has replaced the state in the meantime
            if machine.generation == generation:
                before, self._newest = self._newest, begun
                self.cut(meta, (begun.index - before.index) // 4)
            return meta.index

    async def take_in_memory(self) -> MemorySnapshot:
        """Take a snapshot for a backup without the disk. Raise ``SnapshotNotFound`` if the state is not settled."""
        machine = self._machine
        async with self._taking:
            if refusal := condition_of(self._results.troubles).snapshot_refusal:
                raise SnapshotNotFound(refusal)
            generation = machine.generation
            return await self._snapshots.take_in_memory(machine, lambda: machine.generation == generation)

    async def take_soon(self) -> None:
        """Request a snapshot from the background task, and wait until its current or next attempt has ended."""
        tried = self._tried
        self._wanted.set()
        await tried.wait()

    async def snapshot_from(self, index: Index, timeout_s: float) -> SnapshotReader:
        """Open a snapshot that covers at least entry ``index``, taking a new one if necessary.

        Raise ``SnapshotNotFound`` if none is ready within ``timeout_s``. The new snapshot is still completed in the
        background.
        """
        with trio.move_on_after(timeout_s):
            while self._machine.applied_index < index:  # a snapshot cannot include the entry before it is applied
                await trio.sleep(APPLIED_POLL_S)
            while self._log.snapshot.index < index:
                await self.take_soon()
        if self._log.snapshot.index < index:
            raise SnapshotNotFound(
                f"no snapshot that includes log entry {index} is ready yet; one is being taken, so try again shortly"
            )
        return self._snapshots.open(self._log.snapshot)

    def applied(self) -> None:
        newest = self._newest
        if newest.generation != self._machine.generation:
            newest = self._newest_applied()
        # A large state gets fewer snapshots, and a small state gets more. A snapshot then never costs more than the
        # commands that were applied since the previous snapshot.
        most = self.snapshot_commands + max(0, newest.snapshot_cost - SMALL_SNAPSHOT_COST)
        if newest.commands_since(self._machine) >= min(most, FEW_COMMANDS + newest.snapshot_cost):
            self._wanted.set()

    async def take_last(self) -> None:
        """Take a snapshot before shutdown to speed up the next start, unless replaying the log would be faster."""
        newest = self._newest_applied()
        is_long = newest.commands_since(self._machine) >= max(self.snapshot_commands // LAST_PART, newest.snapshot_cost)
        if is_long or self._log.snapshot.index < self.owed_index:
            with trio.move_on_after(LAST_S):
                await self.take_soon()

    def _newest_applied(self) -> _Applied:
        if self._newest.generation != self._machine.generation:  # the leader's snapshot has replaced the state
            self._newest = _Applied.by(self._machine)
        return self._newest

    @property
    def is_log_long(self) -> bool:
        """Return whether the log has grown enough since the newest snapshot that another snapshot is due.

        This check limits the log's size on a replica that lacks a plugin. Such a replica stores new entries without
        applying them, so the check uses only the number and size of the stored entries.
        """
        entries = self._log.last_index() - self._log.snapshot.index
        size = entries + self._retention.bytes_since_snapshot // COMMAND_BYTES
        return self._may_be_long or size >= self.snapshot_commands

    def cut(self, meta: SnapshotMeta, keep_entries: int) -> None:
        """Delete the log entries that the durable snapshot ``meta`` covers, and use that snapshot for followers.

        The last ``keep_entries`` entries before the snapshot are kept, as are entries that followers still need.
        """
        self._log.snapshot = meta
        self._may_be_long = False
        up_to = self._retention.compact_to(
            meta.index, self._snapshots.newest_bytes, keep_entries, self._ends_of_followers()
        )
        self._compact(up_to)

    def discard_through(self, index: Index) -> None:
        """Delete the log entries up to ``index``, which a snapshot covers, unless a follower still needs some."""
        if min(self._ends_of_followers(), default=index) >= index:
            self._compact(index)

    def _compact(self, up_to: Index) -> None:
        try:
            self._log.store.compact_prefix(up_to)
        except StorageFull as full:
            _log.warning(
                "could not compact the log, and will retry after the next snapshot: %s", full
            )  # the next snapshot tries again

    def _ends_of_followers(self) -> list[Index]:
        """Return the last log index of each reachable follower that is catching up or up to date.

        For a follower that is receiving a snapshot, the snapshot's index is used.
        """
        status = self._raft.status()
        return [
            progress.pending_snapshot or progress.match
            for member, progress in status.progress.items()
            if (progress.pending_snapshot or progress.match + 1 >= status.first_index)
            and (progress.is_recently_active or self._channel.is_connected(member.peer_id))
            and not progress.is_distrusted
        ]

    def ask_leader(self, *, above: Index, is_urgent: bool = False) -> None:
        """Ask the leader to offer its newest snapshot, if that snapshot's index is greater than ``above``.

        If the leader has no such snapshot and ``is_urgent`` is true, the leader takes a new one.

        No request is sent while a snapshot is being received. An offer of a newer snapshot would restart the transfer,
        so over a slow link no transfer would ever finish (SAFETY 47).
        """
        raft = self._raft
        leader = raft.leader
        if leader is not None and leader != raft.me and not self._snapshots.is_receiving:
            wanted = [raft.cluster_id, raft.me.incarnation, above, is_urgent]
            self._channel.send(leader.peer_id, wire.pack(wire.WANT, wanted))

    def offer_newest(self, sender: str, frame: bytes) -> None:
        """Handle a member's request for the leader's newest snapshot. Raise ``WireError`` if the frame is malformed."""
        cluster_id, incarnation, above, is_urgent = wire.fields(frame, bytes, int, int, bool)
        raft, member, newest = self._raft, Member(sender, incarnation), self._log.snapshot
        if not raft.is_leader or cluster_id != raft.cluster_id or member not in raft.membership.all_members():
            return
        if newest.index > above:
            message = InstallSnapshot(raft.me, member, raft.term, cluster_id, newest)
            self._channel.send(sender, wire.encode_message(message))
            self._snapshots.offered(member, newest)
        elif is_urgent:
            self._wanted.set()
