"""Finds the plugins whose own queues of timers never catch up (SAFETY 107).

Such a queue holds back no clock, but its plugin's commands wait longer and longer, and it uses up the members' time.
"""

from __future__ import annotations

from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.server.replica.proposing.backlog import CLOSES_AFTER_NS, MAX_BACKLOG_NS
from tauraft.server.state_machine import AT_ONCE, GAP_NS, Machine
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

MAX_LAG_OF_FEW_NS: Final = 60 * SECOND_NS  # a plugin whose timers fit into one entry may stay this far behind
_log: Final = get_logger("tauraft.plugins")


@dataclass(slots=True)
class _Progress:
    """A plugin's lag is measured once in each *round*, which ends when all timers from before the round have fired."""

    order: int  # the number of the last timer from before this round
    least_lag_ns: int | None = None
    gained_at_ns: int = 0  # the local time at which the lag was least
    is_throttled: bool = False


class PluginBacklogs:
    """What the leader knows about the plugins that have a backlog."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._progress: dict[str, _Progress] = {}
        self._wall_ns = 0
        self._logged: set[str] = set()  # the plugins whose first burst has been logged

    @property
    def throttled(self) -> set[str]:
        """The plugins whose commands must stay out of the log, because they may be what keeps setting timers."""
        return {name for name, progress in self._progress.items() if progress.is_throttled and not is_bundled(name)}

    def clear(self) -> None:
        self._progress.clear()

    def look(self, monotonic_ns: int) -> list[str]:
        """Return the plugins that have not gained on the clock for seconds, even without their commands."""
        machine = self._machine
        wall_ns, data_ns = machine.state.wall_ns, machine.state.data_ns
        known = self._progress if abs(wall_ns - self._wall_ns) <= GAP_NS else {}  # an outage is not the plugin's fault
        self._progress, self._wall_ns, endless = {}, wall_ns, []
        for name, cutoff in machine.system.passes.rows.items():
            if cutoff.is_burst and name not in self._logged:
                self._logged.add(name)
                _log.info("%s has a burst of timers; calls that read no clock run before all of them have fired", name)
            progress = self._progress[name] = known.get(name) or _Progress(machine.state.timers.order)
            first = machine.state.timers.first_due(name, wall_ns, data_ns)
            if first is None or first.order <= progress.order:
                continue
            progress.order, lag_ns = machine.state.timers.order, wall_ns - first.wall_ns
            is_few = lag_ns <= MAX_LAG_OF_FEW_NS and machine.state.timers.count_of(name) <= AT_ONCE
            # A small lag is only the length of a round, which varies by chance.
            noise_ns = 0 if lag_ns > GAP_NS else (monotonic_ns - progress.gained_at_ns) // 10
            if progress.least_lag_ns is None or lag_ns < progress.least_lag_ns - noise_ns or is_few:
                progress.least_lag_ns, progress.gained_at_ns, progress.is_throttled = lag_ns, monotonic_ns, False
            elif not progress.is_throttled:
                if monotonic_ns - progress.gained_at_ns >= CLOSES_AFTER_NS:
                    progress.gained_at_ns, progress.is_throttled = monotonic_ns, True
            elif monotonic_ns - progress.gained_at_ns >= MAX_BACKLOG_NS:
                endless.append(name)
                del self._progress[name]
        return endless
