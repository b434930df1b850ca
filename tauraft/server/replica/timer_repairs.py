"""Spaces out and explains the repairs of a replica whose timers differ from the majority's while its rows do not.

That happens if a plugin's delay was edited, or is read from a setting. The plugin is not suspended, because that would
break a rolling deployment of the edit. The replica therefore copies the state for as long as such timers are set.

Each copy costs the leader a snapshot, and the replica serves nothing meanwhile, so it pauses between two copies. But a
wrong timer that fires changes rows, and that does suspend the plugin. The pause is therefore a small part of the
shortest delay of the suspects' new timers, both as this replica has set them and as the leader has.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import AGAIN_NS, Machine
from tauraft.util.logs import get_logger

MAX_PAUSE_NS: Final = 60 * SECOND_NS
PAUSES_PER_DELAY: Final = 10
LOG_EVERY_NS: Final = 60 * SECOND_NS
ADVICE: Final = (
    "run the same code and settings on all members, and compute no timer from random numbers or the host's clock"
)
_log = get_logger("tauraft.node")


class TimerRepairs:
    """The repairs of one replica's timers."""

    def __init__(self, machine: Machine, now_ns: Callable[[], int]) -> None:
        self._machine, self._now_ns = machine, now_ns
        self._suspects: list[str] = []  # the plugins that may have caused the latest copy
        self._began_ns = self._logged_ns = self._unlogged = 0
        self._agreed_order = 0  # timers with a higher order were scheduled after the state was last replaced
        self._own_delay_ns = 0  # during a copy, the shortest delay of those timers in the differing state
        self._pause_ends_ns: int | None = None
        self._may_pause = True

    @property
    def is_pausing(self) -> bool:
        return self._may_pause and self._pause_ends_ns is not None and self._now_ns() < self._pause_ends_ns

    def stop_pausing(self) -> None:
        """Never pause again.

        This replica's rows or results have differed once, and a second difference would suspend the plugin.
        """
        self._may_pause = False

    def begin(self) -> None:
        """Record and log that a copy begins. Call this while the machine still has the differing state."""
        earlier, self._suspects, self._began_ns = self._suspects, self._find_suspects(), self._now_ns()
        self._own_delay_ns = self._shortest_delay_ns()
        if self._suspects == earlier and self._began_ns - self._logged_ns < LOG_EVERY_NS:
            self._unlogged += 1
            return
        _log.warning(
            "this replica's timers differ from the majority's, probably those of %s; copying them from the leader with "
            "the whole state%s. If this goes on, %s",
            " or ".join(self._suspects),
            f" ({self._unlogged:,} earlier copies were not logged)" if self._unlogged else "",
            ADVICE,
        )
        self._logged_ns, self._unlogged = self._began_ns, 0

    def state_was_replaced(self) -> None:
        """Begin the pause if a copy has ended."""
        delay_ns = self._own_delay_ns and min(self._own_delay_ns, self._shortest_delay_ns())
        self._pause_ends_ns = self._now_ns() + min(delay_ns // PAUSES_PER_DELAY, MAX_PAUSE_NS)
        self._own_delay_ns, self._agreed_order = 0, self._machine.timers.order

    def warning(self) -> str:
        """Return a warning for the status if the timers have differed within the last hour, and otherwise ""."""
        age_ns = self._now_ns() - self._began_ns
        if not self._suspects or age_ns >= AGAIN_NS:
            return ""
        return (
            f"this member copied the leader's whole state because its timers differed, probably those of "
            f"{' or '.join(self._suspects)} (last seen {age_ns // (60 * SECOND_NS)} min ago); {ADVICE}"
        )

    def _find_suspects(self) -> list[str]:
        """Name the plugins that have run and have timers. One digest covers all timers, so nothing more is known."""
        receipts = self._machine.receipts
        ran = receipts.have_run or {fsm.fsm_name for fsm in receipts.third_party}
        with_timers = {name for name in ran if self._machine.timers.count_of(name)}
        return sorted(with_timers or ran) or ["a plugin"]

    def _shortest_delay_ns(self) -> int:
        """Return the time until the first of the suspects' new timers is due, or 0 if they have none."""
        machine = self._machine
        delays_ns = (
            place.deadline_ns - (machine.wall_ns if place.is_wall else machine.now_ns)
            for name in self._suspects
            for _, place in machine.system.timer_places.under(name)
            if place.order > self._agreed_order
        )
        return max(0, min(delays_ns, default=0))
