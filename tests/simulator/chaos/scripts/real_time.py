"""Keeps the real time of a run with scripts, and says how much of it each of the cluster's clocks may count."""

from __future__ import annotations

from typing import Final, NamedTuple

import trio

from tauraft.limits import SECOND_NS
from tauraft.simulator.world import CLOCK_RATES, World

NOISE_S: Final = 0.005  # the data clock ignores smaller differences between clocks


class Moment(NamedTuple):
    """A point in time, on three scales."""

    running_s: float  # the simulated time, which leaves out the gaps between scripts
    real_s: float
    excused_s: float  # the total by which wrong dates may have advanced the data clock (the limits of SAFETY 123)


class RealTime:
    """Moves the clocks of the members. Real time is the simulated time plus the gaps, in which those clocks jump ahead."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._gaps_s = self._excused_s = 0.0
        self.error_s = 0.0  # of the wall clocks
        self._walls_s: list[tuple[float, float]] = []  # the simulated time of each step, and the date just before it

    def now(self) -> Moment:
        return Moment(trio.current_time(), trio.current_time() + self._gaps_s, self._excused_s)

    def skip(self, length_s: float) -> None:
        self._gaps_s += length_s
        for node in self._world.nodes:
            node.clock.suspend(length_s)

    def set_error(self, error_s: float) -> None:
        """Set the wall clocks of all members, so that they are ``error_s`` ahead of the real time."""
        self._walls_s.append((trio.current_time(), self._wall_s))
        for node in self._world.nodes:
            node.clock.wall_offset_s += error_s - self.error_s
        self.error_s = error_s

    def excuse(self, length_s: float) -> None:
        self._excused_s += max(0, length_s)

    def most_counted_s(self, scale: str, since: Moment) -> float:
        """Return the most time that may have counted since a moment. ``scale`` is "running", "cluster" or "data"."""
        now = self.now()
        running_s = now.running_s - since.running_s
        drift_s = running_s * (max(CLOCK_RATES) - 1) + NOISE_S
        if scale == "running":
            return running_s + drift_s
        return now.real_s - since.real_s + drift_s + (now.excused_s - since.excused_s) * (scale == "data")

    def latest_date_s(self, since: Moment) -> float:
        """Return the latest date that the members' clocks have shown since a moment."""
        return max([self._wall_s, *(wall_s for at_s, wall_s in self._walls_s if at_s >= since.running_s)]) + NOISE_S

    @property
    def _wall_s(self) -> float:
        return max(node.clock.wall_ns() for node in self._world.nodes) / SECOND_NS
