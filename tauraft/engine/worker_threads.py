"""Runs work that would block an event loop in worker threads: file I/O, name lookups, hooks and users' functions.

The application may exhaust the process's thread limit, which in a container is often a few hundred. The work then waits
until a thread is available. Raising an error instead would stop the replica, and the process would lose everything that
it holds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

import trio

from tauraft.logs import get_logger

R = TypeVar("R")

TRY_AGAIN_S: Final = 0.25

_log: Final = get_logger("tauraft.engine")


async def run_in_thread(work: Callable[[], R], *, abandon_on_cancel: bool = False, limiter: Any = None) -> R:
    """Run ``work`` like ``trio.to_thread.run_sync``, but wait and retry if no thread can be started."""
    options: dict[str, Any] = {"abandon_on_cancel": abandon_on_cancel, "limiter": limiter}
    run = partial(trio.to_thread.run_sync, **options)
    return await run_when_possible(work, run, trio.sleep)


async def run_when_possible(
    work: Callable[[], R], run: Callable[[Callable[[], R]], Awaitable[R]], sleep: Callable[[float], Awaitable[None]]
) -> R:
    """Return ``await run(work)``, where ``run`` uses a thread. Wait with ``sleep`` while no thread can be started."""
    has_begun = has_complained = False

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
            if not has_complained:
                _log.warning(
                    "background work is waiting because no thread can be started: %s (check `ulimit -u` and the "
                    "container's limits)",
                    error,
                )
                has_complained = True
        await sleep(TRY_AGAIN_S)
