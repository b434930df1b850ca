"""Tests that an interrupted acquire or release leaves nothing held.

Each test repeats the same operation and interrupts it one step later each time, until it completes without an
interruption. A step is an await in asyncio and trio, and a line of code in a thread. After each interruption, another
session must be able to acquire the same resource promptly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from functools import cache
from linecache import getline
from types import CodeType, FrameType
from typing import Any

import pytest
import trio

from tauraft.facade.primitives import AsyncPrimitives
from tests.facade.facades import awaited, blocking
from tests.facade.kinds_of_holds import (
    KINDS,
    host,
    is_free,
    take_and_give_back,
)
from tests.line_tracing import traced_by
from tests.server.service.machine_replica import MachineHost

__all__ = ["host"]

MAX_STEPS = 3_000


class Stepped(Awaitable[None]):
    """Runs a coroutine, and calls ``at`` with the step's number each time the coroutine is about to be suspended."""

    def __init__(self, work: Coroutine[Any, Any, None], at: Callable[[int], object]) -> None:
        self._work = work
        self._at = at

    def __await__(self) -> Generator[Any, Any]:
        step = 0
        to_send: Any = None
        error: BaseException | None = None
        while True:
            try:
                waits_for = self._work.send(to_send) if error is None else self._work.throw(error)
            except StopIteration:
                return
            error = None
            step += 1
            self._at(step)
            try:
                to_send = yield waits_for
            except BaseException as thrown:
                error = thrown


async def use(cluster: AsyncPrimitives, take: Callable[[Any], Any], done: Callable[[], object]) -> None:
    async with take(cluster):
        pass
    done()


@pytest.mark.slow
@pytest.mark.parametrize("when", ["waiting", "answered"])
@pytest.mark.parametrize("contended", [False, True])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.backend("asyncio")
async def test_asyncio_cancellation_at_each_await_leaves_nothing_held(
    host: MachineHost, kind: str, contended: bool, when: str
) -> None:
    take, wanted = KINDS[kind]
    async with awaited(host) as cluster, awaited(host) as other:
        for step in range(1, MAX_STEPS):
            finished: list[bool] = []
            holder = await wanted(other).acquire(timeout=5) if contended else None
            body = use(cluster, take, lambda to=finished: to.append(True))  # type: ignore[misc]

            async def interrupted(body: Any = body, step: int = step) -> None:
                task = asyncio.current_task()
                assert task is not None

                def at(now: int) -> None:
                    if now == step and when == "waiting":
                        task.cancel()
                    elif now == step:
                        loop.call_soon(cancel_when_answered)

                def cancel_when_answered() -> None:
                    # Cancel when the answer has arrived but the task has not resumed yet, so that the task never
                    # sees the answer.
                    waits_for = getattr(task, "_fut_waiter", None)
                    if waits_for is None or waits_for.done():
                        task.cancel()
                    else:
                        loop.call_soon(cancel_when_answered)

                loop = asyncio.get_running_loop()
                await Stepped(body, at)

            running = asyncio.ensure_future(interrupted())
            if holder is not None:
                for _ in range(3):
                    await asyncio.sleep(0)
                for hold in holder.values() if kind == "lock_all" else [holder]:
                    await hold.release()
            try:
                await running
            except asyncio.CancelledError:
                pass
            await asyncio.wait_for(is_free(other, wanted), 5)
            if finished:
                return
    raise AssertionError("it never came to its end")


class StepCounter(trio.abc.Instrument):
    """Cancels ``scope`` before, or after, the ``step``-th step of a task."""

    def __init__(self, step: int, before: bool) -> None:
        self.task: Any = None
        self.scope = trio.CancelScope()
        self._left = step
        self._before = before

    def before_task_step(self, task: Any) -> None:
        if task is self.task and self._before:
            self._count()

    def after_task_step(self, task: Any) -> None:
        if task is self.task and not self._before:
            self._count()

    def _count(self) -> None:
        self._left -= 1
        if self._left == 0:
            self.scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("contended", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_trio_cancellation_at_each_step_leaves_nothing_held(
    host: MachineHost, kind: str, contended: bool, when: str
) -> None:
    take, wanted = KINDS[kind]
    async with awaited(host) as cluster, awaited(host) as other:
        for step in range(1, MAX_STEPS):
            finished: list[bool] = []
            holder = await wanted(other).acquire(timeout=5) if contended else None
            counter = StepCounter(step, when == "before")

            async def interrupted(counter: StepCounter = counter, finished: list[bool] = finished) -> None:
                counter.task = trio.lowlevel.current_task()
                with counter.scope:
                    await use(cluster, take, lambda: finished.append(True))

            trio.lowlevel.add_instrument(counter)
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(interrupted)
                    if holder is not None:
                        for _ in range(3):
                            await trio.lowlevel.checkpoint()
                        for hold in holder.values() if kind == "lock_all" else [holder]:
                            await hold.release()
            finally:
                trio.lowlevel.remove_instrument(counter)
            with trio.fail_after(5):
                await is_free(other, wanted)
            if finished and not counter.scope.cancel_called:
                return
    raise AssertionError("it never came to its end")


OURS = (
    "tauraft_primitives",
    "tauraft/holds",
    "tauraft/facade/caller_core.py",
    "tauraft/facade/lifecycle.py",
    "tauraft/facade/engine_tenure.py",
    "tauraft/facade/_blocking/caller.py",
    "tauraft/engine/bridge/",
    "tauraft/engine/engine.py",
    "tauraft/handle/",
    "tauraft/_blocking",
)


@cache
def is_our_file(path: str) -> bool:
    return any(part in path for part in OURS)


def is_ours(code: CodeType) -> bool:
    return is_our_file(code.co_filename) and code.co_name != "run_callback_in_thread"


@cache
def may_be_interrupted(path: str, line: int) -> bool:
    return not getline(path, line).lstrip().startswith(("with ", "try:"))


def is_in_finalizer(frame: FrameType | None) -> bool:
    """Return whether a ``__del__`` is on the stack between ``frame`` and the test."""
    while frame is not None and frame.f_globals is not globals():
        if frame.f_code.co_name == "__del__":
            return True
        frame = frame.f_back
    return False


class Interrupter:
    """A trace function that raises ``error`` instead of running the ``step``-th line in tauraft's modules.

    This simulates Ctrl-C or a time limit. Lines that begin a ``with`` or ``try`` are skipped, because the interpreter
    handles signals only at calls and loops, whereas a tracer could raise anywhere. Finalizers are skipped too, because
    their exceptions never reach the program.
    """

    def __init__(self, step: int, error: type[BaseException]) -> None:
        self.left = step
        self._error = error
        self.where = ""

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        """Decide whether to trace the lines of a frame that begins or resumes."""
        return self._on_event if is_ours(frame.f_code) and not is_in_finalizer(frame) else None

    def _on_event(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line" and self.left and may_be_interrupted(frame.f_code.co_filename, frame.f_lineno):
            self.left -= 1
            if not self.left:
                self.where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
                raise self._error
        return self._on_event


class TimeLimitExceeded(Exception):
    """Simulates the time limit of a task queue, which is raised in a job by a signal handler or another thread."""


INTERRUPTED_HOLDS = [
    pytest.param(kind, error, marks=() if kind == "lock" or error is KeyboardInterrupt else pytest.mark.soak)
    for kind in KINDS
    for error in (KeyboardInterrupt, TimeLimitExceeded)
]


def test_the_interrupter_skips_everything_that_a_finalizer_calls(host: MachineHost) -> None:
    with blocking(host) as cluster:
        unfinished = [cluster._caller.work.begin(), cluster._caller.work.begin()]
    interrupter = Interrupter(1, TimeLimitExceeded)
    with traced_by(interrupter):
        del unfinished[0]  # this posts to the stopped engine, many calls below ``__del__``
    assert not interrupter.where
    with pytest.raises(TimeLimitExceeded), traced_by(interrupter):
        unfinished[0].ended()
    assert interrupter.where


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "interruption"), INTERRUPTED_HOLDS)
def test_an_interrupt_at_each_line_of_acquire_leaves_nothing_held(
    host: MachineHost, kind: str, interruption: type[BaseException]
) -> None:
    take, wanted = KINDS[kind]
    with blocking(host) as cluster, blocking(host) as other:
        for step in range(1, MAX_STEPS):
            interrupter = Interrupter(step, interruption)
            block = take(cluster)
            with suppress(interruption), traced_by(interrupter):
                block.__enter__()
            if not interrupter.where:
                block.__exit__(None, None, None)
                return
            take_and_give_back(other, wanted, interrupter.where)
    raise AssertionError("it never came to its end")


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "interruption"), INTERRUPTED_HOLDS)
def test_an_interrupt_at_each_line_of_release_leaves_nothing_held(
    host: MachineHost, kind: str, interruption: type[BaseException]
) -> None:
    take, wanted = KINDS[kind]
    with blocking(host) as cluster, blocking(host) as other:
        for step in range(1, MAX_STEPS):
            interrupter = Interrupter(step, interruption)
            block = take(cluster)
            block.__enter__()
            with suppress(interruption), traced_by(interrupter):
                block.__exit__(None, None, None)
            take_and_give_back(other, wanted, interrupter.where)
            if not interrupter.where:
                return
    raise AssertionError("it never came to its end")


@pytest.mark.parametrize("kind", ["lock", "ttl", "lock_all", "member"])
def test_closing_frees_a_hold_whose_exit_was_interrupted_before_its_first_line(host: MachineHost, kind: str) -> None:
    def interrupt_exit(frame: FrameType, event: str, argument: Any) -> None:
        if frame.f_code.co_name == "__exit__":
            raise TimeLimitExceeded

    take, wanted = KINDS[kind]
    with blocking(host) as other:
        with blocking(host) as cluster:
            block = take(cluster)
            block.__enter__()
            with pytest.raises(TimeLimitExceeded), traced_by(interrupt_exit):
                block.__exit__(None, None, None)
        take_and_give_back(other, wanted, "the call of __exit__")
