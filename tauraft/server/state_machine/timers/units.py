"""Warns if a plugin passes ``context.schedule`` a number that seems to have the wrong unit, origin or clock.

The timer is set as requested in any case. An overdue deadline is no evidence by itself, because correct plugins pass
stored deadlines, and 0 for "at once".
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from tauraft.fsm import FSM
from tauraft.fsm.declarations.attributes import is_first_report
from tauraft.fsm.declarations.mistakes import is_mentioned
from tauraft.limits import SECOND_NS
from tauraft.util.logs import get_logger

DAY_S: Final = 86_400
YEAR_S: Final = 366 * DAY_S
YEAR_NS: Final = YEAR_S * SECOND_NS
MILLISECOND_NS: Final = SECOND_NS // 1_000
_log: Final = get_logger("tauraft.plugins")


class TimerUnits:
    """Checks the timers of one replica, and warns once for each command that a plugin schedules."""

    def __init__(self) -> None:
        self._last_delays_ns: dict[tuple[type[FSM], str, str], float] = {}
        self._reads_clock: dict[type[FSM], bool] = {}

    def check(
        self, fsm: type[FSM], handler: str, tag: str, at_ns: float, is_wall: bool, now_ns: int, wall_ns: int
    ) -> None:
        """Check the deadline with which ``handler`` has scheduled the command ``tag``."""
        if type(at_ns) not in (int, float) or at_ns <= 0:
            return
        with suppress(Exception):  # a handler's result must not depend on this check
            delay_ns = at_ns - (wall_ns if is_wall else now_ns)
            # A computed deadline can be very close by chance, but a wrong unit shows at once or repeats itself.
            is_usual = self._last_delays_ns.get((fsm, handler, tag), delay_ns) == delay_ns
            self._last_delays_ns[fsm, handler, tag] = delay_ns
            if delay_ns > 1 and is_usual and _is_in_larger_unit(delay_ns):
                doubt = f"is only {delay_ns} ns away, so the timer fires at once"
            elif is_wall:
                doubt = "is in 1970, so the timer fires at once" if at_ns < YEAR_NS < -delay_ns else ""
            else:
                doubt = _doubt_on_cluster_clock(at_ns, now_ns, wall_ns, self._may_read_clock(fsm))
            if doubt and is_first_report(fsm, f"timer {tag}"):
                _log.warning(
                    "%s/%s calls context.schedule for %s with the time %s, which %s. A number is a point in time in "
                    "nanoseconds; pass a timedelta for a delay, as in timedelta(seconds=30), or a datetime",
                    fsm.fsm_name,
                    handler,
                    tag,
                    at_ns,
                    doubt,
                )

    def _may_read_clock(self, fsm: type[FSM]) -> bool:
        if fsm not in self._reads_clock:
            self._reads_clock[fsm] = is_mentioned("now_ns", fsm)
        return self._reads_clock[fsm]


def _doubt_on_cluster_clock(at_ns: float, now_ns: int, wall_ns: int, reads_clock: bool) -> str:
    """Return why a deadline is implausible, or "". The cluster clock starts at 0, so small numbers can be right."""
    if at_ns - now_ns > 10 * YEAR_NS and abs(at_ns - wall_ns) < 2 * YEAR_NS:
        return 'is a time of the wall clock, so without clock="wall" the timer fires only in decades'
    is_overdue = at_ns < now_ns
    is_in_seconds, is_in_milliseconds = (-DAY_S < at_ns / unit - wall_ns / SECOND_NS < YEAR_S for unit in (1, 1_000))
    is_unix_time = (is_in_seconds or is_in_milliseconds) and (at_ns - now_ns) % MILLISECOND_NS != 0
    if is_unix_time and (not reads_clock or (is_in_seconds and at_ns < now_ns - SECOND_NS)):
        return "looks like a Unix timestamp"
    is_duration = not reads_clock and (at_ns < YEAR_S or at_ns % MILLISECOND_NS == 0)
    if is_overdue and (is_duration or _is_in_larger_unit(at_ns)):
        return "has already passed, so the timer fires at once"
    return ""


def _is_in_larger_unit(number: float) -> bool:
    """Return whether a number is likelier to count seconds or milliseconds than nanoseconds."""
    if number < MILLISECOND_NS:
        return number <= DAY_S or number % 3_600 == 0 or number % 60_000 == 0
    return number <= YEAR_S and number % 3_600 == 0 and number % (MILLISECOND_NS // 2) != 0
