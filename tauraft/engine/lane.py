"""What the engine's loop does without a task: sockets that are busy, callers' posts, the end of a turn.

To wake a task for a message takes a pass of trio's loop, which costs as much as most messages. So while the loop has nothing to run, the
*lane* waits in its place, for its own descriptors and for those that trio waits for. What comes for its own is a plain call, here and now.
As soon as trio has something to do, it goes on as ever.

- A call is short, and never waits. What takes longer is left to a task, which the call wakes.
- Calls run in the loop's thread, between tasks: ``trio.lowlevel.current_task`` does not work there.
- Each look takes a limited number of calls, and then looks for trio's own events, tasks and deadlines.

trio has a public hook for it (``Instrument.before_io_wait``), but does not tell which descriptor it waits for, what is ready to run, and what is
due next. ``begin`` looks for these where they are now; where they are not to be found, or on a system without epoll, there is no lane, and
tasks do the same. The simulator has none either: tests/engine/test_lane.py has the lane's faults.
"""

from __future__ import annotations

import select
import threading  # noqa: TID251 - whose loop runs here
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from time import monotonic  # noqa: TID251 - only a loop with the machine's clock has a lane
from typing import Any, Final

import trio

from tauraft.logs import get_logger

_log: Final = get_logger("tauraft.engine")
EVENTS_AT_ONCE: Final = 64
LONGEST_WAIT_S: Final = 86_400.0
_here = threading.local()


def lane_here() -> Lane | None:
    """That of the loop which runs in this thread."""
    return getattr(_here, "lane", None)


def begin() -> Lane | None:
    """Called in trio's loop, which has no lane yet. ``end`` belongs to it."""
    try:
        from trio._core._run import GLOBAL_RUN_CONTEXT

        runner = GLOBAL_RUN_CONTEXT.runner
        manager = runner.io_manager
        lane = Lane(manager._epoll.fileno(), manager.force_wakeup, runner.runq, runner.deadlines.next_deadline)
    except (ImportError, AttributeError) as error:
        _log.debug("each message is handled by a task: %s", error)
        return None
    trio.lowlevel.add_instrument(lane)
    _here.lane = lane
    return lane


class Lane(trio.abc.Instrument):
    """``trio_descriptor``: what trio waits for; ``wake_trio``: its next wait ends at once; ``ready``: its tasks that can run."""

    def __init__(
        self, trio_descriptor: int, wake_trio: Callable[[], object], ready: Any, next_deadline: Callable[[], float]
    ) -> None:
        self._trio, self._wake_trio, self._ready, self._next_deadline = trio_descriptor, wake_trio, ready, next_deadline
        self._epoll = select.epoll()
        self._epoll.register(trio_descriptor, select.EPOLLIN)
        self._calls: dict[int, Callable[[], object]] = {}
        self._closed: dict[int, trio.Event] = {}  # for those who wait in ``watch``
        self._soon: list[Callable[[], object]] = []
        self._has_passed = False
        self._timers: list[tuple[float, int, Callable[[], object]]] = []  # a heap
        self._numbers = count()
        self._trio_ahead_s = trio.current_time() - monotonic()

    def end(self) -> None:
        _here.lane = None
        trio.lowlevel.remove_instrument(self)
        self._epoll.close()

    def soon(self, call: Callable[[], object]) -> None:
        """When all tasks that are ready now have run."""
        self._soon.append(call)

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        """It cannot be taken back, so this is for short times."""
        heappush(self._timers, (monotonic() + seconds, next(self._numbers), call))

    def add(self, descriptor: int, call: Callable[[], object]) -> None:
        """``call`` runs whenever ``descriptor`` is readable."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._calls[descriptor] = call

    async def watch(self, descriptor: int, call: Callable[[], bool]) -> None:
        """``call`` runs whenever ``descriptor`` is readable, until it returns True or raises, which comes out here; or until ``closing``."""
        errors: list[Exception] = []
        ended = trio.Event()

        def look() -> None:
            try:
                if not call():
                    return
            except Exception as error:
                errors.append(error)
            if not ended.is_set():
                self.closing(descriptor)

        self.add(descriptor, look)
        self._closed[descriptor] = ended
        try:
            await ended.wait()
        finally:
            if not ended.is_set():
                self.closing(descriptor)
        if errors:
            raise errors[0]

    def closing(self, descriptor: int) -> None:
        """It is about to be closed: the kernel would go on telling of it where a forked process has it too."""
        if self._calls.pop(descriptor, None) is not None:
            self._epoll.unregister(descriptor)
            if (ended := self._closed.pop(descriptor, None)) is not None:
                ended.set()

    def before_io_wait(self, timeout: float) -> None:
        may_wait, has_looked, timers = timeout > 0, False, self._timers
        while True:
            if self._soon and not (has_looked and self._ready):
                if self._ready and not self._has_passed:
                    self._has_passed = True  # tasks that are ready run first, once
                else:
                    self._run_soon()
            now = monotonic()
            timeout = self._next_deadline() - self._trio_ahead_s - now if may_wait and not self._ready else 0.0
            is_last_look = timeout <= 0
            if is_last_look and has_looked:
                self._wake_trio()
                return
            if is_last_look or self._soon:
                timeout = 0.0
            elif timers:
                timeout = max(0.0, min(timeout, timers[0][0] - now))
            elif timeout > LONGEST_WAIT_S:
                timeout = LONGEST_WAIT_S
            has_trio, has_looked = False, True
            for descriptor, _ in self._epoll.poll(timeout, EVENTS_AT_ONCE):
                if descriptor == self._trio:
                    has_trio = True
                elif call := self._calls.get(descriptor):  # else one of the calls before has closed it
                    self._run(call)
            if timers and timers[0][0] <= now:
                self._run(heappop(timers)[2])
            if has_trio or not may_wait:
                return  # trio's own look ends at once, too

    def _run_soon(self) -> None:
        calls, self._soon, self._has_passed = self._soon, [], False
        for call in calls:
            self._run(call)

    def _run(self, call: Callable[[], object]) -> None:
        try:
            call()
        except Exception:  # trio would take the whole lane away
            _log.exception("a call in the engine's loop failed")
