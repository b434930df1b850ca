"""The time of a simulated world, and the clocks of its machines, which read it at a rate and an offset of their own."""

from __future__ import annotations

import math
from heapq import heappop, heappush
from typing import Any

import trio

from tauraft.limits import SECOND_NS
from tauraft.transport.memory import Alarm

EPOCH_NS = 1_700_000_000 * SECOND_NS


class WorldTime(trio.abc.Clock):
    """Stands still while any task can run; then it is at once when the next thing is due.

    As trio's ``MockClock`` with ``autojump_threshold=0``, in half the passes of its scheduler: that one goes round once more
    before it jumps, since it waits for real sockets too.  A world has none, and nobody in it waits until all others do.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self._set: list[tuple[float, int, WorldAlarm]] = []  # a heap; each rings only if that is still its time
        self._order = 0

    def alarm(self) -> WorldAlarm:
        return WorldAlarm(self)

    def set(self, alarm: WorldAlarm) -> None:
        if alarm.time_s < math.inf:
            self._order += 1
            heappush(self._set, (alarm.time_s, self._order, alarm))

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Asked by the scheduler where no task can run."""
        while self._set and self._set[0][0] <= deadline:
            time_s, _, alarm = heappop(self._set)
            if time_s == alarm.time_s and alarm.ring():
                self.now_s = max(self.now_s, time_s)
                return 0
        if deadline == math.inf:
            return math.inf
        while self.now_s < deadline:
            self.now_s += deadline - self.now_s  # a sum may be a hair less
        return 0


class WorldAlarm(Alarm):
    """As its parent, in half the time: half of all waits in a world are for the next message."""

    def __init__(self, time: WorldTime) -> None:
        self.time_s = math.inf
        self._time = time
        self._waiting: trio.lowlevel.Task | None = None

    async def wait_until(self, time_s: float) -> None:
        self.time_s, self._waiting = time_s, trio.lowlevel.current_task()
        self._time.set(self)
        await trio.lowlevel.wait_task_rescheduled(self._give_up)

    def bring_forward(self, time_s: float) -> None:
        if time_s < self.time_s:
            self.time_s = time_s
            self._time.set(self)

    def ring(self) -> bool:
        """Whether somebody waited."""
        task, self._waiting = self._waiting, None
        if task is not None:
            trio.lowlevel.reschedule(task)
        return task is not None

    def _give_up(self, _: Any) -> trio.lowlevel.Abort:
        self._waiting = None
        return trio.lowlevel.Abort.SUCCEEDED


class SimulatedClock:
    """Reads the clock of the trio it is made in, which the world advances.

    ``rate`` 1.01: one per cent fast, since the machine was started.
    """

    def __init__(self, rate: float = 1.0) -> None:
        self.rate = rate
        self.wall_offset_s = 0.0  # by which its wall clock is wrong
        self._started_s = 0.0
        self._world_s = trio.lowlevel.current_clock().current_time  # read some 30,000 times in a run

    def start_anew(self) -> None:
        """The machine does: what counts since its start begins again, the wall clock goes on."""
        self._started_s = self._world_s()

    def monotonic_ns(self) -> int:
        return int((self._world_s() - self._started_s) * self.rate * SECOND_NS)

    def boottime_ns(self) -> int:
        return self.monotonic_ns()

    def wall_ns(self) -> int:
        return EPOCH_NS + int(self._world_s() * SECOND_NS) + int(self.wall_offset_s * SECOND_NS)
