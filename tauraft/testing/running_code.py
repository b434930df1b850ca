"""Decides whether simulated time must wait for the application's code, which runs in real time.

It follows every thread and task, other than the test's own, that tauraft has started or that has called the cluster.
Time may pass when each of them has ended or waits for the cluster.

Such code may also wait for the test, or hang on purpose, so the wait for it is limited in real time. It gets ``WORK_S``
if it runs a job, a callback or a block that holds something, and ``WAIT_S`` if it does none of these or waits on an
event or a queue. After that, time passes without it until it has waited for the cluster again.
"""

from __future__ import annotations

import inspect
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import trio

from tauraft.engine.background import asyncio_loop_here, observe_starts
from tauraft.engine.bridge.calls import Waiter
from tauraft.engine.bridge.scopes import scope_here
from tauraft.util.logs import get_logger
from tauraft.util.stacks import Call, stack_of_coroutine, stack_of_thread

logger: Final = get_logger("tauraft.testing")

WORK_S: Final = 5.0
WAIT_S: Final = 1.0
NAP_S: Final = 1.0  # a wait for a signal with a timeout up to this long is a sleep, as in ``tick.lost.wait(0.3)``
WAKE_S: Final = 0.02  # how long code that the test has just released may take to leave its wait
# Code that has waited for the cluster for this much simulated time gets its full limits again. An ordinary call is
# shorter, so a loop of calls cannot hold time back for ever.
RESTED_S: Final = 0.5
# These modules define events, locks and queues. The names of trio's modules are private, so its methods supply them.
_ASYNC_WAITS: Final = frozenset({"asyncio.locks", "asyncio.queues"}) | {
    inspect.unwrap(wait).__globals__["__name__"] for wait in (trio.Event.wait, trio.MemoryReceiveChannel.receive)
}

Place: TypeAlias = tuple[Call, ...]


@dataclass(slots=True)
class _Wait:
    """One wait for the cluster. Its timeout, if it has one, runs in real time."""

    waiter: Waiter
    timeout_s: float
    began_s: float = field(default_factory=time.monotonic)
    passed_s: float = 0.0  # in simulated time
    is_seen: bool = False  # the engine has had a turn to answer it

    @property
    def is_pending(self) -> bool:
        return not self.waiter.is_done and time.monotonic() < self.began_s + self.timeout_s


@dataclass(slots=True)
class _Actor:
    """A thread, or a task whose event loop runs in ``thread``."""

    runner: Any
    thread: threading.Thread
    is_ours: bool = False  # tauraft started it
    scope: int = 0
    wait: _Wait | None = None
    ttl_s: float = math.inf
    spent_s: dict[bool, float] = field(default_factory=dict)  # the real time spent on it, by whether it was working
    stuck_at: Place | None = None
    starved_s: float = 0.0  # the simulated time during which ``advance`` has blocked its event loop

    @property
    def has_ended(self) -> bool:
        if not self.thread.is_alive() or self.runner is self.thread:
            return not self.thread.is_alive()
        if isinstance(self.runner, trio.lowlevel.Task):
            return self.runner.coro.cr_frame is None
        return bool(self.runner.done()) or not self.runner.get_loop().is_running()

    def stack(self) -> list[Call]:
        """Return the calls that it is running, innermost first."""
        if self.runner is self.thread:
            return stack_of_thread(self.thread.ident or 0)
        is_trio = isinstance(self.runner, trio.lowlevel.Task)
        return stack_of_coroutine(self.runner.coro if is_trio else self.runner.get_coro())


class RunningCode:
    """The threads and tasks that use one ``SteppedEngine``. Create it in the test's thread or task.

    ``has_work(scope)`` returns whether a task or thread is inside work that ``begin_work`` has marked.
    """

    def __init__(self, has_work: Callable[[int], bool]) -> None:
        self._has_work = has_work
        self._test = (threading.current_thread(), _task_here())
        self._actors: dict[Any, _Actor] = {}
        self._advancing: list[threading.Thread] = []
        # The real time at which ``has_new_thread`` first saw each thread. The test's own may have started tasks.
        self._seen_at_s = {thread: -math.inf for thread in threading.enumerate() if thread not in self._test}
        self._is_closed = self._has_warned = False

    # Called from any thread.

    def follow_starts(self) -> None:
        """From now on, follow the threads and tasks that tauraft starts from the calling thread."""
        observe_starts(self._note_start)

    def note_wait(self, waiter: Waiter, timeout: float | None) -> None:
        """Record that the caller waits for the cluster. Call this after posting the request, if there is one."""
        self.follow_starts()
        if actor := self._actor(threading.current_thread() if waiter.mailbox is None else _task_here()):
            actor.scope = scope_here()
            actor.wait = _Wait(waiter, math.inf if timeout is None else timeout)

    def note_ttl(self, ttl_s: float) -> None:
        """Wait at most ``ttl_s`` for the caller's work, because a real cluster would have timed it out by then."""
        if actor := self._actors.get(_task_here() or threading.current_thread()):
            actor.ttl_s = ttl_s

    @contextmanager
    def advancing(self) -> Iterator[None]:
        """Mark the calling thread as blocked until time has passed, together with the tasks of its event loop."""
        if any(actor.stuck_at for actor in self._all()):
            time.sleep(WAKE_S)
        self._advancing.append(threading.current_thread())
        try:
            yield
        finally:
            self._advancing.remove(threading.current_thread())

    def close(self) -> None:
        """Stop waiting for any code. A close has given it ``shutdown_timeout`` already."""
        self._is_closed = True
        self._actors.clear()

    # Called in the engine's thread.

    @property
    def is_empty(self) -> bool:
        return not self._actors

    def is_busy(self, waited_s: float) -> bool:
        """Return whether time must stand still. ``waited_s`` is the real time since this last returned True, or 0."""
        return sum(self._is_busy(actor, waited_s) for actor in self._all()) > 0

    def has_new_thread(self) -> bool:
        """Return whether a thread that has not called the cluster yet has appeared within the last ``WAIT_S``.

        It may be a worker that is still starting. A skip of idle time would end ``advance`` before its first call.
        """
        now_s = time.monotonic()
        unknown = set(threading.enumerate()) - {threading.current_thread(), *self._advancing, *self._actors.copy()}
        seen_at_s = [self._seen_at_s.setdefault(one, now_s) for one in unknown if not one.name.startswith("tauraft")]
        return any(now_s - at_s < WAIT_S for at_s in seen_at_s)

    def note_passing(self, seconds: float) -> None:
        """Record that ``seconds`` of simulated time pass."""
        for actor in self._all():
            wait = actor.wait
            if wait is not None and wait.is_pending:
                wait.passed_s += seconds
                if wait.passed_s >= RESTED_S and wait.timeout_s > NAP_S:
                    actor.spent_s, actor.stuck_at = {}, None
            elif actor.is_ours and actor.runner is not actor.thread and actor.thread in self._advancing:
                actor.starved_s += seconds
                if actor.starved_s > RESTED_S and not self._has_warned and not _waits_for_the_test(actor.stack()):
                    self._has_warned = True
                    logger.warning(
                        "advance() blocks the event loop, so the cluster's jobs cannot run until it returns; to let "
                        "them run, use `await anyio.to_thread.run_sync(cluster.advance, seconds)`"
                    )

    def _is_busy(self, actor: _Actor, waited_s: float) -> bool:
        if actor.has_ended:
            self._actors.pop(actor.runner, None)
            return True  # give the engine a turn for its last posts
        if actor.thread in self._advancing:
            return False
        wait = actor.wait
        if wait is None or not wait.is_pending:
            stack = actor.stack()
            is_working = (actor.is_ours or self._has_work(actor.scope)) and not _waits_for_the_test(stack)
            return self._spend(actor, waited_s, WORK_S if is_working else WAIT_S, is_working, stack)
        if wait.timeout_s <= NAP_S:
            return self._spend(actor, waited_s, WAIT_S + wait.timeout_s, False, [])
        was_seen, wait.is_seen = wait.is_seen, True
        return not was_seen and self._spend(actor, waited_s, WORK_S, True, [])

    def _spend(self, actor: _Actor, waited_s: float, limit_s: float, is_working: bool, stack: list[Call]) -> bool:
        """Count ``waited_s`` against ``limit_s``, and return whether time must still wait for the actor."""
        spent_s = actor.spent_s.get(is_working, 0.0)
        if spent_s == math.inf:
            return False
        actor.spent_s[is_working] = spent_s + waited_s
        place = tuple(stack)
        if spent_s < min(limit_s, actor.ttl_s):
            # Runs of a job that hang at the same line cost the limit once, and not once each.
            actor.stuck_at = None
            if not any(other.stuck_at == place for other in self._all()):
                return True
        elif is_working and spent_s >= limit_s:
            logger.warning("simulated time has waited %g s for %r, and now passes without it", WORK_S, actor.runner)
        actor.spent_s[is_working], actor.stuck_at = math.inf, place or None
        return False

    def _note_start(self, runner: object) -> None:
        if actor := self._actor(runner):
            actor.is_ours = True

    def _actor(self, runner: object) -> _Actor | None:
        if self._is_closed or runner is None or runner in self._test:
            return None
        thread = runner if isinstance(runner, threading.Thread) else threading.current_thread()
        return self._actors.setdefault(runner, _Actor(runner, thread))

    def _all(self) -> list[_Actor]:
        return list(self._actors.copy().values())


def _task_here() -> object | None:
    if asyncio_loop_here() is not None:
        import asyncio

        return asyncio.current_task()
    try:
        return trio.lowlevel.current_task()
    except RuntimeError:
        return None


def _waits_for_the_test(stack: list[Call]) -> bool:
    """Return whether a stack waits on an event, a queue or the like. A wait for an executor's result is work."""
    modules = [call.module for call in stack]
    if stack and stack[0].code is threading.Condition.wait.__code__:
        return "concurrent.futures._base" not in modules
    return not _ASYNC_WAITS.isdisjoint(modules)
