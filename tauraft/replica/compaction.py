"""When a replica takes a snapshot, and how much of its log it drops then.

When a replica starts, it reads the newest snapshot and applies the log after it. So a snapshot is due when that log takes long to apply.
Commands and bytes are counted for that, not entries, because one entry may have hundreds of commands.

In:  what was applied and written, and how far the followers are.
Out: snapshots (made by ``snapshots``), and a shorter log (``retention`` decides how short).

A replica that cannot take a snapshot itself asks its leader for the newest one (``ask_leader``, ``offer_newest``).
"""

from __future__ import annotations

from typing import Final

import trio

from tauraft.core import Index, InstallSnapshot, Member, Raft, SnapshotMeta
from tauraft.logs import get_logger
from tauraft.machine import Machine
from tauraft.records import dataclass
from tauraft.replica import wire
from tauraft.replica.retention import LogRetention
from tauraft.replica.snapshots import SnapshotMover
from tauraft.replica.stored_log import StoredLog
from tauraft.sql.recorder import Recorder
from tauraft.storage.log_store import StorageFull
from tauraft.storage.snapshot_store import SnapshotNotFound, SnapshotReader
from tauraft.transport.transport import Channel

FULL_PAUSE_S: Final = 10.0
COMMAND_BYTES: Final = 8 << 10  # so many bytes of an entry take as long to apply as one more command
FEW_ROWS: Final = 10_000
FEW_COMMANDS: Final = 5_000
LAST_PART: Final = 10  # when a replica is closed, a snapshot is due after this part of the usual log already
LAST_S: Final = 5.0  # how long closing waits for that snapshot
_log = get_logger("tauraft.node")


@dataclass(frozen=True, slots=True)
class _Applied:
    """How much a machine had applied at a certain moment, and how many rows it had."""

    generation: int
    index: Index
    revision: int
    size_bytes: int
    rows: int

    @classmethod
    def by(cls, machine: Machine) -> _Applied:
        rows = sum(map(len, machine.tables))
        return cls(machine.generation, machine.applied_index, machine.revision, machine.applied_bytes, rows)

    def commands_since(self, machine: Machine) -> int:
        """How much was applied since, measured in commands. Each entry counts as one more, since it may have no
        command.
        """
        entries = machine.applied_index - self.index
        return entries + machine.revision - self.revision + (machine.applied_bytes - self.size_bytes) // COMMAND_BYTES


class Compaction:
    """``run`` is its task; the rest is called in the engine's loop."""

    def __init__(
        self,
        raft: Raft,
        log: StoredLog,
        machine: Machine,
        snapshots: SnapshotMover,
        recorder: Recorder,
        channel: Channel,
        snapshot_commands: int,
    ) -> None:
        """``snapshot_commands``: a snapshot is taken when the log after the last one takes as long to apply as so many commands."""
        self._raft, self._log, self._machine = raft, log, machine
        self._snapshots, self._recorder, self._channel = snapshots, recorder, channel
        self.snapshot_commands = snapshot_commands
        self._retention = LogRetention(log.store.first_index - 1, log.snapshot.index)
        self.wrote = self._retention.wrote
        self._wanted = trio.Event()
        self._tried = trio.Event()  # set, and replaced, after each attempt
        self._taking = trio.Lock()
        self._newest = _Applied.by(machine)
        # What an earlier process wrote after the snapshot was not counted: it may be much.
        self._may_be_long = log.last_index() > log.snapshot.index

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await self._wanted.wait()
            pause_s = 0.0
            try:
                await self.take()
            except StorageFull as full:
                _log.warning("no snapshot was taken: %s", full)
                pause_s = FULL_PAUSE_S
            self._wanted = trio.Event()  # it is set again by the next entry, if that is due, and by who still waits
            tried, self._tried = self._tried, trio.Event()
            tried.set()
            await trio.sleep(pause_s)

    async def take(self) -> Index:
        """Take a snapshot, and compact the log below it. Returns its index; it is durable then, and its digest was checked. Raises
        ``StorageFull``.
        """
        machine = self._machine
        async with self._taking:
            generation, begun = machine.generation, _Applied.by(machine)
            try:
                meta = await self._snapshots.take(machine, lambda: machine.generation == generation)
            except SnapshotNotFound:
                return machine.applied_index  # the leader's state came meanwhile, and is newer
            # SQL history that a crash loses is recorded again from the log: write it to disk before the log is
            # compacted.
            await self._recorder.flush(durable=True)
            if machine.generation == generation:
                before, self._newest = self._newest, begun
                self.cut(meta, (begun.index - before.index) // 4)
            return meta.index

    async def snapshot_from(self, index: Index, timeout_s: float) -> SnapshotReader:
        """The newest snapshot, open, which has at least the entry ``index``. Raises ``SnapshotNotFound`` if there is none within
        ``timeout_s``: it is being taken then.
        """
        with trio.move_on_after(timeout_s):
            while self._log.snapshot.index < index:
                tried = self._tried
                self._wanted.set()
                await tried.wait()
        if self._log.snapshot.index < index:
            raise SnapshotNotFound(f"there is no snapshot from entry {index} on yet")
        return self._snapshots.open(self._log.snapshot)

    def applied(self) -> None:
        newest = self._newest
        if newest.generation != self._machine.generation:
            newest = self._newest_applied()
        # Writing and reading a row of a snapshot takes about as long as applying a command. So a large state is written
        # less often, and a small one sooner.
        most = self.snapshot_commands + max(0, newest.rows - FEW_ROWS)
        if newest.commands_since(self._machine) >= min(most, FEW_COMMANDS + newest.rows):
            self._wanted.set()

    async def take_last(self) -> None:
        """Take a snapshot before closing, so that the next start has little to apply, unless applying the log is faster
        than a snapshot.
        """
        newest = self._newest_applied()
        if newest.commands_since(self._machine) >= max(self.snapshot_commands // LAST_PART, newest.rows):
            tried = self._tried
            self._wanted.set()
            with trio.move_on_after(LAST_S):
                await tried.wait()

    def _newest_applied(self) -> _Applied:
        if self._newest.generation != self._machine.generation:  # the leader's snapshot has replaced the state
            self._newest = _Applied.by(self._machine)
        return self._newest

    @property
    def is_log_long(self) -> bool:
        """Is the newest snapshot so old that a replica which applies its entries would have taken another?

        Who does not apply them cannot count their commands. It counts entries and bytes, which bounds what the log takes on disk.
        """
        entries = self._log.last_index() - self._log.snapshot.index
        size = entries + self._retention.bytes_since_snapshot // COMMAND_BYTES
        return self._may_be_long or size >= self.snapshot_commands

    def cut(self, meta: SnapshotMeta, keep_entries: int) -> None:
        """Make ``meta``, which is durable, the snapshot that others are sent, and drop the log below it, except for
        what followers still need.
        """
        self._log.snapshot = meta
        self._may_be_long = False
        up_to = self._retention.compact_to(
            meta.index, self._snapshots.newest_bytes, keep_entries, self._ends_of_followers()
        )
        try:
            self._log.store.compact_prefix(up_to)
        except StorageFull as full:
            _log.warning("the log was not compacted: %s", full)  # the next snapshot tries again

    def _ends_of_followers(self) -> list[Index]:
        """The last entry that each follower has, or will have with the snapshot it is being sent; without those that
        are away.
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
        """Ask the leader for its newest snapshot, if that is newer than ``above``. ``is_urgent``: if it is not, the leader is to take one.

        Not while one is being received: a newer one would replace it, and over a slow link none would ever arrive (SAFETY 47).
        """
        raft = self._raft
        leader = raft.leader
        if leader is not None and leader != raft.me and not self._snapshots.is_receiving:
            wanted = [raft.cluster_id, raft.me.incarnation, above, is_urgent]
            self._channel.send(leader.peer_id, wire.pack(wire.WANT, wanted))

    def offer_newest(self, sender: str, frame: bytes) -> None:
        """As the leader, offer the newest snapshot to a member that asked for it. Raises ``WireError``."""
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
