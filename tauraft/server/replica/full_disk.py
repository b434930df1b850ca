"""Suspends a replica whose log cannot grow, and repeats the failed write until it succeeds (SAFETY 32).

To Raft, a full disk looks like a slow one: everything that depends on the write waits. ``output`` performs the write
itself, and the work that follows it.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft.core import Ready
from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.condition import Trouble
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.reads import Reads
from tauraft.storage.log_store import StorageFull
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.node")


class FullDisk:
    """Holds the write that has failed for lack of space, and the time of the next attempt.

    It calls ``on_trouble`` when the disk becomes full, and ``step_down`` after each failed write, so that the other
    members elect a leader that can write.
    """

    def __init__(
        self,
        clock: Clock,
        reads: Reads,
        health: HealthMonitor,
        *,
        on_trouble: Callable[[Trouble], object],
        step_down: Callable[[], object],
    ) -> None:
        self.unwritten: Ready | None = None
        self.reason = ""  # why the log cannot grow, or ""
        self.retry_at_ns = 0
        self._clock, self._reads, self._health = clock, reads, health
        self._on_trouble, self._step_down = on_trouble, step_down

    def suspend(self, ready: Ready, full: StorageFull) -> None:
        """Keep ``ready`` for another attempt, after writing it has raised ``full``."""
        if not self.reason:
            _log.error("%s; this replica accepts no commands until it can write again", full)
            self._on_trouble(Trouble.DISK_FULL)
        self.unwritten = ready
        self.reason = (
            f"the disk of this replica is full; it accepts no new commands until there is space in {full.path}"
            if full.lacks_space
            else f"this replica accepts no new commands until it can write to {full}"
        )
        self.retry_at_ns = self._clock.monotonic_ns() + SECOND_NS
        self._step_down()
        self._reads.give_up()
        self._health.cannot_write(self._clock.monotonic_ns(), lacks_space=full.lacks_space)

    def try_again(self, ready: Ready, write: Callable[[Ready], object]) -> bool:
        """Pass ``ready`` to ``write`` if the next attempt is due, and return whether it is now on disk."""
        if self._clock.monotonic_ns() < self.retry_at_ns:
            return False
        try:
            write(ready)
        except StorageFull as full:
            self.suspend(ready, full)
            return False
        self.unwritten, self.reason = None, ""
        self._health.can_write()
        _log.warning("writes succeed again; this replica has resumed")
        return True
