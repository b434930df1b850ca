"""Decides when a replica takes its next turn: at once if something has arrived, otherwise at the next deadline.

A frame, a proposal or a read runs a turn in the task that brought it, because switching to another task costs a whole pass of the event
loop. At deadlines, turns run in the task ``run``, which also raises the failures of all turns.

A busy leader has a new deadline every few milliseconds, which the next write makes needless. To wake ``run`` for each would cost a fifth of
those writes, so where the loop has a lane, that looks at deadlines which come before ``run`` wakes anyway.

Not here: what a turn does, and what is due when (``replica``).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

from tauraft.engine.lane import Lane, lane_here
from tauraft.limits import SECOND_NS
from tauraft.replica.clock import Clock

WORTH_MOVING_NS: Final = 10_000_000  # move the wake-up time only if the deadline is at least so much later
SOON_NS: Final = 5_000_000  # a deadline so near changes with every write: waking for nothing is cheaper than moving it


class TurnLoop:
    def __init__(self, clock: Clock, turn: Callable[[], object], next_deadline_ns: Callable[[], int]) -> None:
        self._clock, self._turn, self._next_deadline_ns = clock, turn, next_deadline_ns
        self._wake = trio.Event()
        self._is_running = False
        self.is_turning = False  # set by the turn, which may also be taken by a test
        self.is_behind = False  # the last turn has left work for the next one; each turn sets it back
        self._failure: Exception | None = None
        self._sleep: trio.CancelScope | None = None  # the sleep of ``run``, until ``_sleeps_until_ns``
        self._sleeps_until_ns = clock.monotonic_ns()
        self._wakes_soon = False
        self._lane: Lane | None = None
        self._looks_at_ns = math.inf  # when the lane calls ``_look``

    async def run(self) -> None:
        """Runs until cancelled, or until a turn fails: then it raises that exception."""
        self._is_running, self._lane = True, lane_here()
        try:
            while True:
                if self._failure is not None:
                    raise self._failure
                self._turn()
                if self._wake.is_set():
                    # A turn may have taken long: let other tasks run before the next.
                    await trio.lowlevel.checkpoint()
                else:
                    self._set_deadline(self._next_deadline_ns())
                    # Rounded up to a microsecond: waking a little too early would spin.
                    sleep_s = math.ceil((self._sleeps_until_ns - self._clock.monotonic_ns()) / 1_000) / 1e6
                    with trio.move_on_after(max(0.0, sleep_s)) as self._sleep:
                        await self._wake.wait()
                    self._sleep = None
                if self._wake.is_set():
                    self._wake = trio.Event()
        finally:
            self._is_running = False

    def wake(self) -> None:
        """Have ``run`` take a turn soon."""
        self._wake.set()

    def go_on_later(self) -> None:
        """This turn left work for the next one; other tasks of the loop run in between."""
        self.is_behind = True
        self.wake()

    def turn_now(self) -> bool:
        """Take a turn at once, in the calling task. False if ``run`` does it later. A failure is raised by ``run``."""
        if self.is_turning or self.is_behind or not self._is_running or self._failure is not None:
            self.wake()
            return False
        try:
            self._turn()
        except Exception as error:
            self._failure = error
            self.wake()
            return False
        deadline_ns = self._next_deadline_ns()
        if deadline_ns < self._looks_at_ns and deadline_ns != self._sleeps_until_ns:
            self._sleep_until(deadline_ns)
        return True

    def _look(self) -> None:
        self._looks_at_ns = math.inf
        if not self._is_running:
            return
        deadline_ns = self._next_deadline_ns()
        if deadline_ns <= self._clock.monotonic_ns():
            self.turn_now()
        else:
            self._sleep_until(deadline_ns)

    def _set_deadline(self, deadline_ns: int) -> None:
        self._sleeps_until_ns = deadline_ns
        self._wakes_soon = deadline_ns - self._clock.monotonic_ns() <= SOON_NS

    def _sleep_until(self, deadline_ns: int) -> None:
        """Move the time at which ``run`` wakes, so that it does not wake for nothing."""
        if self._sleep is None:
            if deadline_ns < self._sleeps_until_ns:
                self.wake()
            return
        change_ns = deadline_ns - self._sleeps_until_ns
        if change_ns < 0 and self._lane is not None and self._looks_at_ns == math.inf:
            left_ns = deadline_ns - self._clock.monotonic_ns()
            if 0 < left_ns <= SOON_NS:
                self._looks_at_ns = deadline_ns
                self._lane.after(left_ns / SECOND_NS, self._look)
                return
        if change_ns < 0 or (change_ns > WORTH_MOVING_NS and not self._wakes_soon):
            self._sleep.deadline += change_ns / SECOND_NS
            self._set_deadline(deadline_ns)
