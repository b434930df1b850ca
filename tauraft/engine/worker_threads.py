"""Runs work that would block an event loop in worker threads: file I/O, name lookups, hooks and users' functions.

The application may exhaust the process's thread limit, which in a container is often a few hundred. The work then waits
until a thread is available. Raising an error instead would stop the replica, and the process would lose everything that
it holds.

tauraft's own work gets a new thread each time, which debuggers do not suspend. It cannot use trio's cached threads,
because those also run the application's code, whose breakpoints must work.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final

import trio

from tauraft.util.debuggers import hide_from_debuggers
from tauraft.util.host_faults import RETRY_AFTER_S, ShortageLog
from tauraft.util.logs import get_logger

_shortages: Final = ShortageLog(get_logger("tauraft.engine"), "start a thread for background work")


async def run_in_thread[R](work: Callable[[], R], *, abandon_on_cancel: bool = False, limiter: Any = None) -> R:
    """Run tauraft's own ``work`` like ``trio.to_thread.run_sync``. It needs a token to use ``trio.from_thread``."""
    limiter = limiter or trio.to_thread.current_default_thread_limiter()
    run = partial(_run_hidden, abandon_on_cancel=abandon_on_cancel, limiter=limiter)
    return await run_when_possible(work, run, trio.sleep)


async def run_in_debuggable_thread[R](work: Callable[[], R]) -> R:
    """Run the application's code in a thread in which breakpoints work. A cancellation abandons the thread."""
    options: dict[str, Any] = {"abandon_on_cancel": True}
    return await run_when_possible(work, partial(trio.to_thread.run_sync, **options), trio.sleep)


async def run_when_possible[R](
    work: Callable[[], R], run: Callable[[Callable[[], R]], Awaitable[R]], sleep: Callable[[float], Awaitable[None]]
) -> R:
    """Return ``await run(work)``, where ``run`` uses a thread. Wait with ``sleep`` while no thread can be started."""
    has_begun = False

    def begin() -> R:
        nonlocal has_begun
        has_begun = True
        return work()

    while True:
        try:
            return await run(begin)
        except RuntimeError as error:
            if has_begun:
                raise
            _shortages.note(error)
        await sleep(RETRY_AFTER_S)


async def _run_hidden[R](work: Callable[[], R], *, abandon_on_cancel: bool, limiter: trio.CapacityLimiter) -> R:
    token, ended = trio.lowlevel.current_trio_token(), trio.Event()
    result: Future[R] = Future()

    def end() -> None:
        limiter.release_on_behalf_of(ended)  # an abandoned thread counts against the limit until now
        ended.set()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:
            result.set_exception(error)
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(end)

    thread = threading.Thread(target=copy_context().run, args=[run], name="tauraft-worker", daemon=True)
    await limiter.acquire_on_behalf_of(ended)
    try:
        hide_from_debuggers(thread).start()
    except RuntimeError:
        end()
        raise
    with trio.CancelScope(shield=not abandon_on_cancel):
        await ended.wait()
    return result.result()
