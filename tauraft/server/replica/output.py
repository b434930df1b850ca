"""Performs the output of the Raft core: it processes each ``Ready`` in the order that ``Ready`` documents.

That order keeps acknowledged writes safe (Raft thesis 10.2.1). A leader sends new entries *before* it writes them
locally, so that the followers' disks work in parallel with its own. Messages that promise durability (votes and
acknowledgements) are sent only after the local write. An entry is applied only when it is committed and on the local
disk (SAFETY 12).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from tauraft.core import Raft, Ready, RoleChange
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.full_disk import FullDisk
from tauraft.server.replica.health.disk_speed import SLOW_SYNC_NS, DiskSpeed
from tauraft.server.replica.outbox import Outbox
from tauraft.server.replica.reads import Reads
from tauraft.server.replica.snapshots.compaction import Compaction
from tauraft.server.replica.stored_log import StoredLog
from tauraft.storage.log_store import StorageFull

# After a slow write, the replica pauses for a twentieth of the write's duration, up to this limit. A write blocks the
# event loop. Without the pause, every pass of a busy loop would contain a slow write. A handshake or an operator's
# request needs many passes, so it would always time out.
MAX_REST_NS: Final = 20_000_000


class Output:
    """Writes the log, sends messages, and hands committed entries and confirmed reads on.

    ``give_way`` lets the engine's other threads run, and ``on_role_change`` is called before anything else is done.
    """

    def __init__(
        self,
        raft: Raft,
        log: StoredLog,
        outbox: Outbox,
        applying: Applying,
        compaction: Compaction,
        reads: Reads,
        full_disk: FullDisk,
        disk_speed: DiskSpeed,
        clock: Clock,
        *,
        give_way: Callable[[], object],
        on_role_change: Callable[[RoleChange], object],
    ) -> None:
        self.has_written = False  # whether the log was written to since ``log.prepare`` was last called
        self.rests_until_ns = self._owed_rest_ns = 0  # see ``MAX_REST_NS``
        self.full_disk = full_disk
        self._raft, self._log, self._outbox, self._applying, self._compaction = raft, log, outbox, applying, compaction
        self._reads, self._disk_speed, self._clock = reads, disk_speed, clock
        self._give_way, self._on_role_change = give_way, on_role_change

    def perform(self, ready: Ready) -> None:
        """Process ``ready``. If the disk is full, ``try_again`` must finish that before the next one is taken."""
        if ready.role_change is not None:
            self._on_role_change(ready.role_change)
        if ready.messages_now:
            self._outbox.send(ready.messages_now)
            if ready.entries or ready.hard_state is not None:
                self._outbox.flush()
        if ready.must_sync:
            try:
                self._write(ready)
            except StorageFull as full:
                self.full_disk.suspend(ready, full)
                return
        self._written(ready)

    def try_again(self, ready: Ready) -> bool:
        """Repeat the write that has failed, if that is due. Return whether ``ready`` is now processed."""
        if not self.full_disk.try_again(ready, self._write):
            return False
        self._written(ready)
        return True

    def after_turn(self) -> None:
        """Prepare the next write if no caller is waiting for this replica, and begin the pause after a slow write."""
        if not self._raft.is_leader or self._raft.log.commit == self._raft.log.last_index:
            self.has_written = False
            self._log.prepare()
        if self._owed_rest_ns:
            self.rests_until_ns, self._owed_rest_ns = self._clock.monotonic_ns() + self._owed_rest_ns, 0

    def _write(self, ready: Ready) -> None:
        """Write the snapshot, entries and hard state of ``ready`` to disk.

        The call can be repeated after ``StorageFull``.
        """
        if ready.snapshot is not None:
            self._applying.install(ready.snapshot, ready.hard_state)
        self.has_written = True
        if ready.entries:
            began_ns = self._clock.monotonic_ns()
            self._log.store.append(ready.entries, ready.hard_state)
            ended_ns = self._clock.monotonic_ns()
            self._disk_speed.wrote(began_ns, ended_ns)
            if ended_ns - began_ns >= SLOW_SYNC_NS:
                self._owed_rest_ns = min(MAX_REST_NS, (ended_ns - began_ns) // 20)
        elif ready.hard_state is not None and ready.snapshot is None:
            self._log.store.save_hard_state(ready.hard_state)

    def _written(self, ready: Ready) -> None:
        if ready.messages_after_persist:
            self._outbox.send(ready.messages_after_persist)
            if ready.committed:
                self._outbox.flush()  # the leader waits for these messages, but not for this replica to apply
                self._give_way()
        if ready.must_sync:
            self._raft.persisted(ready.number)
        if ready.entries:
            self._compaction.wrote(ready.entries)
        if ready.committed:
            self._applying.apply(ready.committed)
        for read in ready.reads:
            for done in self._reads.answered(read.context):
                self._applying.when_applied(read.index, partial(done, read.index))
