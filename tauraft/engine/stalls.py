"""Records when the engine's thread could not run. ``client.causes`` decides whether that explains a loss.

A stall counts from the moment at which the engine's periodic probe was due, so it may have begun up to a second earlier.
"""

from __future__ import annotations

from typing import Any, Final

from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.util import gc_time

SHORTEST_NS: Final = SECOND_NS // 10
MAX_STALLS: Final = 64


@dataclass(frozen=True, slots=True)
class Stall:
    """A period of CLOCK_BOOTTIME, and how much of it went to garbage collection and to the machine's sleep."""

    began_ns: int
    ended_ns: int
    collecting_ns: int = 0
    asleep_ns: int = 0


class Stalls:
    """The recent stalls of one engine. Only the engine's thread calls ``expect``, and any thread may call ``recent``."""

    def __init__(self, clock: Any) -> None:
        self._clock = clock
        self._ended: tuple[Stall, ...] = ()
        self._probe: tuple[int, int, int] | None = None  # when it is due, and the totals of collection and sleep

    def expect(self, within_s: float) -> Stall | None:
        """Record that the engine runs, and will call again within ``within_s``. Return the stall that this ends, if any."""
        stall = self._current()
        if stall is not None:
            self._ended = (*self._ended, stall)[-MAX_STALLS:]
        now_ns = self._clock.boottime_ns()
        self._probe = now_ns + int(within_s * SECOND_NS), gc_time.total_ns[0], now_ns - self._clock.monotonic_ns()
        return stall

    def recent(self) -> tuple[Stall, ...]:
        """Return the recent stalls, including one that the engine has not noticed yet. They may overlap."""
        stall = self._current()
        return self._ended if stall is None else (*self._ended, stall)

    def _current(self) -> Stall | None:
        now_ns, probe = self._clock.boottime_ns(), self._probe
        if probe is None or now_ns - probe[0] < SHORTEST_NS:
            return None
        due_ns, collected_ns, slept_ns = probe
        return Stall(due_ns, now_ns, gc_time.total_ns[0] - collected_ns, now_ns - self._clock.monotonic_ns() - slept_ns)
