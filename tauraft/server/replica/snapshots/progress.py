"""Describes the progress of long work, such as loading a snapshot, for the log and the status.

The lines go to the logger ``tauraft.progress`` at the level INFO, which the command line prints. Work that ends within
``QUIET_NS`` logs nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.util.logs import get_logger

QUIET_NS: Final = 2 * SECOND_NS
LOG_EVERY_NS: Final = 5 * SECOND_NS

_log = get_logger("tauraft.progress")


class Progress:
    """The progress of one piece of work. One thread may call ``advance`` while others read ``text``.

    ``what`` names the work, such as "loading a snapshot" in the line "loading a snapshot: 40% of 1,000,000 rows". If
    ``unit`` is "bytes", the amounts are shown in MB. Each logged line begins with ``namespace``. If ``namespace`` is
    None, nothing is logged.
    """

    def __init__(self, monotonic_ns: Callable[[], int], namespace: str | None, what: str, unit: str) -> None:
        self._monotonic_ns, self._namespace, self._what, self._unit = monotonic_ns, namespace, what, unit
        self._done = self._total = 0
        self._began_ns = monotonic_ns()
        self._log_at_ns = self._began_ns + QUIET_NS
        self._has_logged = False

    @property
    def text(self) -> str:
        if not self._total:
            return self._what
        total = f"{self._total / 1e6:,.1f} MB" if self._unit == "bytes" else f"{self._total:,} {self._unit}"
        return f"{self._what}: {100 * self._done // self._total}% of {total}"

    @property
    def is_slow(self) -> bool:
        """Whether the work has taken long enough to be worth reporting."""
        return self._monotonic_ns() - self._began_ns >= QUIET_NS

    def advance(self, done: int, total: int) -> None:
        """Record that ``done`` of ``total`` units are finished, and log a line if one is due."""
        self._done, self._total = done, total
        now_ns = self._monotonic_ns()
        if self._namespace is None:
            return
        if done >= total and self._has_logged:
            self._has_logged, self._log_at_ns = False, now_ns + LOG_EVERY_NS
            _log.info("%s: %s, in %.0f s", self._namespace, self.text, (now_ns - self._began_ns) / SECOND_NS)
        elif done < total and now_ns >= self._log_at_ns:
            self._has_logged, self._log_at_ns = True, now_ns + LOG_EVERY_NS
            _log.info("%s: %s", self._namespace, self.text)
