"""Calls a user's function in the process of a run, once ``spawned_call`` has set that process up.

This module turns the guard's SIGTERM into an exception or a cancellation, and describes how the function ended. Any other
SIGTERM is only recorded, because the parent decides how long the run may go on (SAFETY 102).
"""

from __future__ import annotations

import inspect
import io
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Final

from tauraft.engine.background import AsyncCalls, Calls, asyncio_loop_here, close_connections
from tauraft.engine.bridge import SignalState
from tauraft.engine.failures import AsException, in_words, is_from_signal_handler
from tauraft.engine.processes import job_process
from tauraft.engine.processes.guard import RunState

MAX_TRACEBACK_CHARACTERS: Final = 16_000
POLL_S: Final = 0.02


def async_library_here() -> str:
    """Return "trio" if the caller runs in a trio task, and otherwise "asyncio"."""
    in_trio_task = getattr(sys.modules.get("trio.lowlevel"), "in_trio_task", None)
    return "trio" if asyncio_loop_here() is None and in_trio_task is not None and in_trio_task() else "asyncio"


def call(
    function: Callable[[StopFlag], object], stopped: Exception, library: str, state: RunState
) -> tuple[str, str] | None:
    """Call ``function`` as ``Supervisor.spawn_function`` describes. All signals must be blocked.

    Return None if it succeeds, and otherwise its exception and the traceback as text.
    """
    process, flag = os.getpid(), StopFlag(state)
    job_process.worker, interrupts = process, True

    def stop(number: int, frame: object) -> None:
        if os.getpid() != process:  # a process that the function has forked, such as a worker of a pool
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        elif not state.must_stop():
            state.set(RunState.GOT_OUTSIDE_SIGTERM)
        elif not flag.is_set:
            flag.set()
            if interrupts:
                raise stopped

    @contextmanager
    def allowing_exit() -> Iterator[None]:
        """Treat ``sys.exit(0)`` as a return, unless the function's own signal handling may have cut its work short."""
        try:
            yield
        except SystemExit as error:
            has_own_handler = signal.getsignal(signal.SIGTERM) not in (stop, signal.SIG_IGN)
            if has_own_handler and is_from_signal_handler(error) and not flag.is_due():
                state.set(RunState.GOT_OUTSIDE_SIGTERM)
            if error.code not in (0, None) or (has_own_handler and state.is_set(RunState.GOT_OUTSIDE_SIGTERM)):
                raise

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a run that is killed would lose its buffered output
    failure = None
    try:
        try:
            signal.signal(signal.SIGTERM, stop)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            with AsException(in_worker_thread=True), allowing_exit():
                result = function(flag)
                if inspect.isawaitable(result):
                    import anyio

                    # An exception from the handler would surface anywhere in the loop, so a task cancels the function.
                    interrupts = False
                    anyio.run(_await, result, flag, allowing_exit(), backend=library)
                else:
                    Calls.of(lambda: result)
            if flag.is_due():
                raise stopped  # the function may have returned early, so it has not succeeded
        finally:
            interrupts = False
            signal.signal(signal.SIGTERM, stop)
    except Exception as error:
        trace = "" if error is stopped else "".join(traceback.format_exception(error)).rstrip()
        failure = in_words(error), trace[-MAX_TRACEBACK_CHARACTERS:]
    close_connections()
    for buffered in (*_log_handlers(), sys.stdout, sys.stderr):
        with suppress(Exception):
            buffered.flush()
    if os.getpid() != process:
        os._exit(0 if failure is None else 1)  # the function has forked, and only the original reports the outcome
    return failure


async def _await(result: Awaitable[object], flag: SignalState, allowing_exit: AbstractContextManager[None]) -> None:
    import anyio

    error = None

    async def cancel_when_stopped() -> None:
        await flag.wait(None)
        group.cancel_scope.cancel()

    async with anyio.create_task_group() as group:
        group.start_soon(cancel_when_stopped)
        try:
            with AsException(), allowing_exit:
                await AsyncCalls.of(lambda: result)
        except Exception as raised:
            error = raised  # the task group would wrap it in an exception group
        group.cancel_scope.cancel()
    if error is not None:
        raise error


class StopFlag(SignalState):
    """A flag that a signal handler sets. Its waits poll, because a handler cannot safely acquire a lock to wake them."""

    __slots__ = ("_state",)

    def __init__(self, state: RunState) -> None:
        super().__init__(None)
        self._state = state

    def is_due(self) -> bool:
        """Return whether the function must stop, even if the signal has yet to arrive (SAFETY 101)."""
        is_due = self.is_set or self._state.must_stop()
        if is_due and threading.current_thread() is threading.main_thread():
            self.set()  # the signal must not interrupt the cleanup that begins now
        return is_due

    async def wait(self, timeout: float | None) -> bool:
        import anyio

        with anyio.move_on_after(timeout):
            while not self.is_set:
                await anyio.sleep(POLL_S)
        return self.is_set

    def wait_blocking(self, timeout: float | None) -> bool:
        give_up = time.monotonic() + (float("inf") if timeout is None else timeout)
        while not self.is_set and (left_s := give_up - time.monotonic()) > 0:
            time.sleep(min(POLL_S, left_s))
        return self.is_set


def _log_handlers() -> list[logging.Handler]:
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
    return handlers + [
        target for one in handlers if isinstance(target := getattr(one, "target", None), logging.Handler)
    ]
