"""A fast path in the engine's event loop, which handles socket data and callers' requests without waking a trio task.

Waking a task for a message takes one iteration of trio's loop, which costs as much as handling most messages. So while
trio has nothing to run, this fast path polls both its own file descriptors and trio's. An event on one of
the fast path's descriptors is handled by a direct call. As soon as trio has something to do, trio continues as usual.

- A callback is short and never waits. It leaves longer work to a task, which it wakes.
- Callbacks run on the loop's thread between tasks, so ``trio.lowlevel.current_task`` does not work in them.
- Each poll runs a limited number of callbacks, and then checks trio's own events, tasks and deadlines.
- If more descriptors are readable than one poll handles, they take turns, but the *urgent* ones are handled each time.

trio has a public hook for this (``Instrument.before_io_wait``), but does not expose its epoll descriptor, its run queue
or its next deadline. ``begin`` reads these from trio's internals. If they are missing, or the system has no epoll,
there is no fast path and tasks do the same work. The simulator has none either, so its failure cases are tested in
tests/engine/test_fast_path.py.
"""

from __future__ import annotations

import select
import threading  # noqa: TID251 - the fast path is stored per thread
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from time import monotonic  # noqa: TID251 - only a loop that uses the real clock has a fast path
from typing import Any, Final

import trio

from tauraft.util.logs import get_logger

_log: Final = get_logger("tauraft.engine")
EVENTS_AT_ONCE: Final = 64
LONGEST_WAIT_S: Final = 86_400.0
_here = threading.local()


def fast_path_here() -> FastPath | None:
    """Return the ``FastPath`` of the trio loop that runs in this thread, or None if it has none."""
    return getattr(_here, "fast_path", None)


def begin() -> FastPath | None:
    """Install a ``FastPath`` in the running trio loop and return it, or return None if that is not supported.

    The loop must not have a fast path yet. Call ``FastPath.end`` to remove it.
    """
    try:
        from trio._core._run import GLOBAL_RUN_CONTEXT

        runner = GLOBAL_RUN_CONTEXT.runner
        manager = runner.io_manager
        fast_path = FastPath(manager._epoll.fileno(), manager.force_wakeup, runner.runq, runner.deadlines.next_deadline)
    except (ImportError, AttributeError) as error:
        _log.debug("the engine's fast path is unavailable, so each message is handled by a task: %s", error)
        return None
    trio.lowlevel.add_instrument(fast_path)
    _here.fast_path = fast_path
    return fast_path


class FastPath(trio.abc.Instrument):
    """Polls file descriptors while trio's loop is idle, and runs their callbacks directly.

    This is faster than waking a trio task to read from each descriptor.

    ``trio_descriptor`` is trio's epoll descriptor, ``wake_trio`` makes trio's next wait return immediately, and
    ``ready`` is trio's queue of runnable tasks.
    """

    def __init__(
        self, trio_descriptor: int, wake_trio: Callable[[], object], ready: Any, next_deadline: Callable[[], float]
    ) -> None:
        self._trio, self._wake_trio, self._ready, self._next_deadline = trio_descriptor, wake_trio, ready, next_deadline
        self._epoll = select.epoll()
        self._epoll.register(trio_descriptor, select.EPOLLIN)
        self._urgent = {trio_descriptor}
        self._urgent_poll = select.poll()
        self._urgent_poll.register(trio_descriptor, select.POLLIN)
        self._calls: dict[int, Callable[[], object]] = {}
        self._closed: dict[int, trio.Event] = {}  # wakes the tasks that wait in ``watch``
        self._soon: list[Callable[[], object]] = []
        self._has_passed = False
        self._timers: list[tuple[float, int, Callable[[], object]]] = []  # a heap
        self._numbers = count()
        self._trio_ahead_s = trio.current_time() - monotonic()

    def end(self) -> None:
        _here.fast_path = None
        trio.lowlevel.remove_instrument(self)
        self._epoll.close()

    def soon(self, call: Callable[[], object]) -> None:
        """Run ``call`` after all tasks that are ready now have run."""
        self._soon.append(call)

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        """Run ``call`` after ``seconds``. The timer cannot be cancelled, so use this only for short delays."""
        heappush(self._timers, (monotonic() + seconds, next(self._numbers), call))

    def add(self, descriptor: int, call: Callable[[], object]) -> None:
        """Run ``call`` whenever ``descriptor`` is readable."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._calls[descriptor] = call

    def prioritize(self, descriptor: int) -> None:
        """Handle ``descriptor`` ahead of the others for as long as it is watched. Do nothing if it is not watched."""
        if descriptor in self._calls:
            self._urgent.add(descriptor)
            self._urgent_poll.register(descriptor, select.POLLIN)

    async def watch(self, descriptor: int, call: Callable[[], bool], *, is_urgent: bool = False) -> None:
        """Run ``call`` whenever ``descriptor`` is readable, and return once ``call`` returns True.

        The wait also ends if other code calls ``closing(descriptor)``. An exception from ``call`` is re-raised here.
        """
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
        if is_urgent:
            self.prioritize(descriptor)
        self._closed[descriptor] = ended
        try:
            await ended.wait()
        finally:
            if not ended.is_set():
                self.closing(descriptor)
        if errors:
            raise errors[0]

    def closing(self, descriptor: int) -> None:
        """Stop watching ``descriptor``. Call this before closing it.

        Otherwise epoll would keep reporting it for as long as a forked process has a copy.
        """
        if self._calls.pop(descriptor, None) is not None:
            self._epoll.unregister(descriptor)
            if descriptor in self._urgent:
                self._urgent.remove(descriptor)
                self._urgent_poll.unregister(descriptor)
            if (ended := self._closed.pop(descriptor, None)) is not None:
                ended.set()

    def before_io_wait(self, timeout: float) -> None:
        may_wait, has_looked, timers = timeout > 0, False, self._timers
        while True:
            if self._soon and not (has_looked and self._ready):
                if self._ready and not self._has_passed:
                    self._has_passed = True  # let the ready tasks run first, but only once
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
            events = self._epoll.poll(timeout, EVENTS_AT_ONCE)
            if len(events) == EVENTS_AT_ONCE:
                events = self._urgent_poll.poll(0) + [one for one in events if one[0] not in self._urgent]
            for descriptor, _ in events:
                if descriptor == self._trio:
                    has_trio = True
                elif call := self._calls.get(descriptor):  # missing if an earlier callback has closed it
                    self._run(call)
            if timers and timers[0][0] <= now:
                self._run(heappop(timers)[2])
            if has_trio or not may_wait:
                return  # trio's own poll will return immediately too

    def _run_soon(self) -> None:
        calls, self._soon, self._has_passed = self._soon, [], False
        for call in calls:
            self._run(call)

    def _run(self, call: Callable[[], object]) -> None:
        try:
            call()
        except Exception:  # if the exception escaped, trio would disable the whole fast path
            _log.exception("a callback in the engine's loop failed")
