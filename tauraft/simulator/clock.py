"""Simulated time, and the clocks of simulated machines. Each machine's clock has its own drift and offset."""

from __future__ import annotations

import math
from heapq import heappop, heappush
from typing import Any

import trio

from tauraft.limits import SECOND_NS
from tauraft.transport.memory import Alarm

EPOCH_NS = 1_700_000_000 * SECOND_NS


class AlarmClock(trio.abc.Clock):
    """A simulated trio clock that keeps alarms, which are cheaper than trio's deadlines. Subclasses decide when it moves."""

    def __init__(self, now_s: float = 0.0) -> None:
        self.now_s = now_s
        self._set: list[tuple[float, int, WorldAlarm]] = []  # a heap; entries of rescheduled alarms are skipped
        self._order = 0

    def alarm(self) -> WorldAlarm:
        return WorldAlarm(self)

    def set(self, alarm: WorldAlarm) -> None:
        if alarm.time_s < math.inf:
            self._order += 1
            heappush(self._set, (alarm.time_s, self._order, alarm))

    def next_alarm_s(self) -> float:
        """Return the time of the earliest alarm for which a task waits, or infinity."""
        while self._set:
            time_s, _, alarm = self._set[0]
            if time_s == alarm.time_s and alarm.waiting is not None:
                return time_s
            heappop(self._set)
        return math.inf

    def ring_next(self) -> None:
        """Ring the alarm whose time ``next_alarm_s`` has just returned."""
        heappop(self._set)[2].ring()

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.now_s


class WorldTime(AlarmClock):
    """A trio clock that stands still while any task can run, and otherwise jumps to the next deadline.

    It behaves like trio's ``MockClock(autojump_threshold=0)`` but needs half as many scheduler passes. ``MockClock``
    makes an extra pass before each jump to poll real sockets. A simulation has no sockets, and none of its tasks calls
    ``wait_all_tasks_blocked``.
    """

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance simulated time to the next alarm or to ``deadline``, whichever comes first.

        The scheduler calls this when no task can run. Return how long it must really sleep: 0, or infinity if there is
        neither an alarm nor a finite deadline.
        """
        alarm_s = self.next_alarm_s()
        if alarm_s == deadline == math.inf:
            return math.inf
        if alarm_s <= deadline:
            self.now_s = max(self.now_s, alarm_s)
            self.ring_next()
            return 0
        while self.now_s < deadline:
            # After rounding, the sum may fall just short of the deadline, hence the loop.
            self.now_s += deadline - self.now_s
        return 0


class WorldAlarm(Alarm):
    """An ``Alarm`` for simulated time that needs half as much CPU time as the ordinary one.

    The saving matters because half of all waits in a simulation use an alarm, to wait for the next message.
    """

    def __init__(self, time: AlarmClock) -> None:
        self.time_s = math.inf
        self._time = time
        self.waiting: trio.lowlevel.Task | None = None

    async def wait_until(self, time_s: float) -> None:
        self.time_s, self.waiting = time_s, trio.lowlevel.current_task()
        self._time.set(self)
        await trio.lowlevel.wait_task_rescheduled(self._give_up)

    def bring_forward(self, time_s: float) -> None:
        if time_s < self.time_s:
            self.time_s = time_s
            self._time.set(self)

    def ring(self) -> None:
        """Wake the waiting task, if there is one."""
        task, self.waiting = self.waiting, None
        if task is not None:
            trio.lowlevel.reschedule(task)

    def _give_up(self, _: Any) -> trio.lowlevel.Abort:
        self.waiting = None
        return trio.lowlevel.Abort.SUCCEEDED


class SimulatedClock:
    """The clock of one simulated machine, derived from the clock of the trio run in which it is created.

    With ``rate=1.01``, its monotonic time runs one percent fast from the moment the machine boots.
    """

    def __init__(self, rate: float = 1.0, machine: str = "") -> None:
        self.rate = rate
        self._machine, self._boots = machine, 0
        self.wall_offset_s = 0.0  # the error of its wall clock
        self._slept_ns = 0
        self.busy_until_s = 0.0  # see ``spend``
        self._started_s = 0.0
        self._world_s = trio.lowlevel.current_clock().current_time  # cached: a run calls it about 30,000 times

    def start_anew(self) -> None:
        """Simulate a reboot: the monotonic clock restarts from zero, and the wall clock continues."""
        self._started_s = self._world_s()
        self._boots += 1

    def suspend(self, duration_s: float) -> None:
        """Simulate a sleep of the machine, which its boot clock and its wall clock count, but not its monotonic clock."""
        self._slept_ns += int(duration_s * SECOND_NS)
        self.wall_offset_s += duration_s

    def spend(self, duration_s: float) -> None:
        """Simulate a blocking call that takes time.

        Simulated time cannot advance during a call. Instead, this node's clock jumps ahead to ``busy_until_s``, and
        then stands still until the rest of the simulation has caught up.
        """
        self.busy_until_s = max(self._world_s(), self.busy_until_s) + duration_s

    def monotonic_ns(self) -> int:
        now_s = self._world_s()
        if now_s < self.busy_until_s:
            now_s = self.busy_until_s
        return int((now_s - self._started_s) * self.rate * SECOND_NS)

    def boottime_ns(self) -> int:
        return self.monotonic_ns() + self._slept_ns

    def boot_clock_id(self) -> str:
        return f"boot {self._boots} of {self._machine}, offset {self._started_s}"  # as in a time namespace

    def wall_ns(self) -> int:
        now_s = max(self._world_s(), self.busy_until_s)
        return EPOCH_NS + int(now_s * SECOND_NS) + int(self.wall_offset_s * SECOND_NS)
