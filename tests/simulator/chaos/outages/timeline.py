"""Keeps the real time of a run, and says how far the cluster's clocks may be from it.

Real time is the simulated time plus the *skipped* time, by which all clocks jump ahead in the middle of an outage.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Final, NamedTuple

import trio

from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import SET_BACK_NS, WALL_BOUND_NS
from tauraft.simulator.clock import EPOCH_NS, SimulatedClock
from tauraft.simulator.world import CLOCK_RATES, World

DRIFT: Final = max(CLOCK_RATES) - 1
READ_LAG_S: Final = 0.15  # the 100 ms by which a read may lag, and a message's delay
SKEW_S: Final = 0.2  # the largest error of a sound wall clock
NOTICED_S: Final = 3  # a leader has learned of a step by then, or has stopped proposing
SET_BACK_S: Final = SET_BACK_NS / SECOND_NS


class Moment(NamedTuple):
    """A point in time. ``skips`` counts the outages before it."""

    simulated_s: float
    real_s: float
    wall_s: float  # what a wall clock without an error shows
    skips: int


@dataclass(slots=True)
class _Doubt:
    """A span of simulated time in which the rules allow the data clock to lose or gain some time."""

    start_s: float
    end_s: float
    loss_s: float
    gain_s: float


class Timeline:
    """Moves the clocks of the members, and of the programs in ``program_clocks``."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.program_clocks: list[SimulatedClock] = []
        self._skipped_s = 0.0
        self._doubts: list[_Doubt] = []
        self._skips = 0
        self._steps: list[tuple[float, float]] = []  # the simulated time and the size of each
        self._wall_error_s = 0.01  # the largest error of the cluster's wall clock
        self._highest_wall_s = 0.0  # before any step

    def now(self) -> Moment:
        real_s = trio.current_time() + self._skipped_s
        wall_s = EPOCH_NS / SECOND_NS + real_s + sum(size_s for _, size_s in self._steps)
        return Moment(trio.current_time(), real_s, wall_s, self._skips)

    # Changes of the clocks.

    def skew(self, random: Random) -> None:
        """Give each member's wall clock a small error."""
        self._wall_error_s += SKEW_S
        for node in self._world.nodes:
            node.clock.wall_offset_s += random.uniform(-SKEW_S, SKEW_S)

    def break_clock(self, clock: SimulatedClock, error_s: float) -> None:
        """Give one of several members a wall clock that is far off. As the leader, it stays near the others' clocks."""
        # It may be that far from their last readings, which it uses for as long again if it is cut off.
        self._wall_error_s += 2 * WALL_BOUND_NS / SECOND_NS
        clock.wall_offset_s += error_s

    def skip(self, length_s: float, *, is_asleep: bool, with_programs: bool) -> None:
        """Let time pass at once. The monotonic clocks count it too, unless the machines are asleep.

        Programs whose clocks miss it keep their sessions, so their calls continue right after the outage.
        """
        self._skipped_s += length_s
        self._skips += 1
        for clock in [node.clock for node in self._world.nodes] + self.program_clocks * with_programs:
            if is_asleep:
                clock.suspend(length_s)
            else:
                clock._started_s -= length_s / clock.rate
                clock.wall_offset_s += length_s

    def step(self, size_s: float) -> None:
        """Step the wall clocks of all members."""
        self._highest_wall_s = max(self._highest_wall_s, self.now().wall_s)
        self._steps.append((now_s := trio.current_time(), size_s))
        if size_s < 0:  # the cluster's wall clock stands still for a while, and sees no outage meanwhile
            still_s = min(-size_s, SET_BACK_S)
            self._doubts.append(_Doubt(now_s, now_s + still_s, still_s, 0))
        for node in self._world.nodes:
            node.clock.wall_offset_s += size_s

    @contextmanager
    def event(self) -> Iterator[None]:
        """Mark an event, whose start and end the cluster may read from the wall clocks of different members."""
        self._doubts.append(
            doubt := _Doubt(trio.current_time(), math.inf, 2 * self._wall_error_s, 2 * self._wall_error_s)
        )
        yield
        doubt.end_s = trio.current_time()

    # Bounds for what a call may see.

    def wall_bounds_s(self, sent: Moment, answered: Moment) -> tuple[float, float]:
        """Return the earliest and the latest wall time that a command may see."""
        low_s, high_s = sent.wall_s - self._wall_error_s, answered.wall_s + self._wall_error_s
        for at_s, size_s in self._steps:
            if size_s > 0 and sent.simulated_s - NOTICED_S <= at_s <= sent.simulated_s:
                low_s -= size_s
            if size_s < 0 and at_s >= sent.simulated_s:
                low_s += size_s
            if size_s < 0 and at_s >= sent.simulated_s - NOTICED_S - SET_BACK_S:
                high_s -= size_s
        return low_s, high_s

    @property
    def highest_wall_s(self) -> float:
        """The latest wall time that the cluster can have seen so far."""
        return max(self._highest_wall_s, self.now().wall_s) + self._wall_error_s

    def least_data_s(self, start: Moment, end: Moment) -> float:
        """Return the least time that the data clock must count between two moments."""
        return end.real_s - start.real_s - _drift_s(start, end) - sum(one.loss_s for one in self._during(start, end))

    def most_data_s(self, start: Moment, end: Moment) -> float:
        return end.real_s - start.real_s + _drift_s(start, end) + sum(one.gain_s for one in self._during(start, end))

    def most_held_s(self, start: Moment, end: Moment) -> float:
        """Return the most time that may count for a hold. A leader notices an outage within an election timeout."""
        noticed_s = (end.skips - start.skips) * self._world.timing.election_s
        return (end.simulated_s - start.simulated_s + noticed_s) * (1 + DRIFT)

    def _during(self, start: Moment, end: Moment) -> list[_Doubt]:
        return [one for one in self._doubts if one.start_s <= end.simulated_s and start.simulated_s <= one.end_s]


def _drift_s(start: Moment, end: Moment) -> float:
    return READ_LAG_S + DRIFT * abs(end.simulated_s - start.simulated_s)
