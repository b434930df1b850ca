"""Takes a sole member's closing snapshot early, whenever its third-party plugins have been idle for a moment (SAFETY 100).

The log after such a snapshot runs none of their code, so a kill leaves nothing that an edit could change. These are
ordinary snapshots. A budget limits their writes, because a plugin that runs once a second would get one each second.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from tauraft.node.replay.plugin_reset import MAX_LAST_STATE_BYTES
from tauraft.node.replay.recent_changes import RecentChanges
from tauraft.server.replica import Replica
from tauraft.server.state_machine import levels, read_header
from tauraft.storage.log_store import StorageFailed, StorageFull
from tauraft.storage.snapshot_store import SnapshotCorrupt
from tauraft.util.logs import get_logger

QUIET_S: Final = 0.25
BUDGET_BYTES: Final = 64_000_000
REFILL_BYTES_A_SECOND: Final = 8_000
OVERHEAD_BYTES: Final = 250_000  # what the syncs of a snapshot's small files and folders write to a disk with ext4
RETRY_S: Final = 60.0
_log: Final = get_logger("tauraft.node")


class WriteBudget:
    """A token bucket of bytes that is full at first. It expects each snapshot to cost as much as the previous one."""

    def __init__(self) -> None:
        self._full_at_s = self.ready_at_s = float("-inf")

    def spend(self, size_bytes: int, now_s: float) -> None:
        self._full_at_s = max(self._full_at_s, now_s) + size_bytes / REFILL_BYTES_A_SECOND
        self.ready_at_s = self._full_at_s - max(0, BUDGET_BYTES - size_bytes) / REFILL_BYTES_A_SECOND


class QuietSnapshots:
    """Watches one replica. Create it before the replica applies any entry, and call ``note`` for each receipt.

    Its task begins in ``nursery`` when a snapshot is first needed, which on most nodes is never.
    """

    def __init__(
        self,
        replica: Replica,
        changes: RecentChanges,
        run_in_thread: Callable[[Callable[[], int]], Awaitable[int]],
        nursery: trio.Nursery,
    ) -> None:
        self._replica, self._changes, self._run_in_thread = replica, changes, run_in_thread
        self._nursery: trio.Nursery | None = nursery
        self._budget = WriteBudget()
        self._has_run, self._quiet_at_s = trio.Event(), 0.0
        # The entry that activates the first plugin has no receipt, and neither has any entry below level 6.
        self._lacks_receipts = not replica.machine.receipts.third_party or replica.machine.level < levels.LOGS_RECEIPTS

    def note(self, has_plugin_run: bool) -> None:
        if has_plugin_run or self._lacks_receipts:
            self._lacks_receipts = False
            self._note_run()
            if self._nursery is not None and self._is_alone:
                self._nursery.start_soon(self._run)
                self._nursery = None

    async def _run(self) -> None:
        while True:
            await self._has_run.wait()
            while (due_s := max(self._quiet_at_s, self._budget.ready_at_s)) > trio.current_time():
                await trio.sleep_until(due_s)
            self._has_run = trio.Event()
            if not self._is_wanted():
                continue
            if not self._replica.condition.is_checked:
                self._note_run()  # the rest of the replay may still show that this state is wrong (SAFETY 99)
                continue
            try:
                self._budget.spend(await self._take() + OVERHEAD_BYTES, trio.current_time())
            except (OSError, StorageFailed, StorageFull, SnapshotCorrupt) as error:
                _log.warning("%s: could not save the state for the next start: %s", self._replica.namespace, error)
                self._budget.spend(self._replica.machine.tables.size_bytes(), trio.current_time())
                await trio.sleep(RETRY_S)
                self._note_run()

    def _note_run(self) -> None:
        self._quiet_at_s = trio.current_time() + QUIET_S
        self._has_run.set()

    @property
    def _is_alone(self) -> bool:
        return self._replica.machine.membership.all_members() == {self._replica.me}

    def _is_wanted(self) -> bool:
        is_small = self._replica.machine.tables.size_bytes() <= MAX_LAST_STATE_BYTES
        return self._is_alone and is_small and not self._replica.condition.has_differed

    async def _take(self) -> int:
        """Take the snapshot, save the recent changes that lead up to it, and return the size of both."""
        replica = self._replica
        await replica.recorder.flush()  # otherwise a kill just after the snapshot would leave a gap in the history
        revisions = replica.compaction.short_replay
        await replica.compaction.take()
        if not (stored := replica.snapshots.stored()):
            return 0
        save = self._changes.saver(revisions, through=read_header(stored[0].extra).revision)
        return stored[0].size_bytes + await self._run_in_thread(save)
