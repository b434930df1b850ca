"""Schedules a replica's *turns* (rounds of processing): immediately when input arrives, otherwise at the next deadline.

When a frame, proposal or read arrives, the turn runs in the task that delivered it, because switching to another task
costs a full pass of the event loop. When a deadline arrives, the turn runs in the ``run`` task. If a turn fails in any
task, ``run`` raises the exception.

A busy leader sets a new deadline every few milliseconds, and the next write usually makes that deadline obsolete.
Waking the ``run`` task for each deadline would cost a fifth of the write throughput. Such short deadlines therefore use
the cheaper timers of ``engine.fast_path``, if the event loop provides them.

``replica`` defines what a turn does and when the next one is due.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

from tauraft.engine.fast_path import FastPath, fast_path_here
from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import Clock

WORTH_MOVING_NS: Final = 10_000_000  # postpone the wake-up only if the deadline has moved at least this much later
# A deadline within this time changes with every write, so a wasted wakeup is cheaper than rescheduling each time.
SOON_NS: Final = 5_000_000


class TurnLoop:
    def __init__(self, clock: Clock, turn: Callable[[], object], next_deadline_ns: Callable[[], int]) -> None:
        self._clock, self._turn, self._next_deadline_ns = clock, turn, next_deadline_ns
        self._wake = trio.Event()
        self._is_running = False
        self.is_turning = False  # set by the turn itself, because tests also call it directly
        self.is_behind = False  # the last turn left unfinished work for the next turn; each turn resets this
        self._failure: Exception | None = None
        self._sleep: trio.CancelScope | None = None  # the sleep of ``run``, which ends at ``_sleeps_until_ns``
        self._sleeps_until_ns = clock.monotonic_ns()
        self._wakes_soon = False
        self._fast_path: FastPath | None = None
        self._looks_at_ns = math.inf  # when the fast path calls ``_look``

    async def run(self) -> None:
        """Run a *turn* (one round of the replica's processing) at each deadline, until cancelled.

        Other tasks also run turns, when they deliver input to the replica. If any turn fails, this method raises its
        exception.
        """
        self._is_running, self._fast_path = True, fast_path_here()
        try:
            while True:
                if self._failure is not None:
                    raise self._failure
                self._turn()
                if self._wake.is_set():
                    # The turn may have been long, so let other tasks run before the next one.
                    await trio.lowlevel.checkpoint()
                else:
                    self._set_deadline(self._next_deadline_ns())
                    # Round up to a microsecond, because waking slightly too early would cause a busy loop.
                    sleep_s = math.ceil((self._sleeps_until_ns - self._clock.monotonic_ns()) / 1_000) / 1e6
                    with trio.move_on_after(max(0.0, sleep_s)) as self._sleep:
                        await self._wake.wait()
                    self._sleep = None
                if self._wake.is_set():
                    self._wake = trio.Event()
        finally:
            self._is_running = False

    def wake(self) -> None:
        """Wake the ``run`` task, so that the replica processes pending work soon."""
        self._wake.set()

    def go_on_later(self) -> None:
        """Schedule another turn for the work that this one left unfinished, letting other tasks run first."""
        self.is_behind = True
        self.wake()

    def turn_now(self) -> bool:
        """Process the replica's pending work immediately, in the calling task, and return True on success.

        Return False if the work was deferred to the ``run`` task. Also return False if the work failed; ``run`` then
        raises the error.
        """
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
        """Move the next wakeup of ``run`` to ``deadline_ns``.

        Resetting the timer can cost more than waking too early. If the new deadline is only slightly later, or the
        wakeup is about to happen, the timer is therefore left as it is.
        """
        if self._sleep is None:
            if deadline_ns < self._sleeps_until_ns:
                self.wake()
            return
        change_ns = deadline_ns - self._sleeps_until_ns
        if change_ns < 0 and self._fast_path is not None and self._looks_at_ns == math.inf:
            left_ns = deadline_ns - self._clock.monotonic_ns()
            if 0 < left_ns <= SOON_NS:
                self._looks_at_ns = deadline_ns
                self._fast_path.after(left_ns / SECOND_NS, self._look)
                return
        if change_ns < 0 or (change_ns > WORTH_MOVING_NS and not self._wakes_soon):
            self._sleep.deadline += change_ns / SECOND_NS
            self._set_deadline(deadline_ns)
