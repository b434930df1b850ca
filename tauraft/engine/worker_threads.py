"""Runs work that would block the engine's loop in worker threads: file I/O, name lookups and plugin hooks.

The application may exhaust the process's thread limit, which in a container is often a few hundred. The work then waits
until a thread is available. Raising an error instead would stop the replica, and the process would lose everything that
it holds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import trio

from tauraft.logs import get_logger

R = TypeVar("R")

TRY_AGAIN_S: Final = 0.25

_log: Final = get_logger("tauraft.engine")


async def run_in_thread(
    work: Callable[[], R], *, abandon_on_cancel: bool = False, limiter: Any = None, library: Any = trio
) -> R:
    """Run ``work`` like ``trio.to_thread.run_sync``, but wait and retry if no thread can be started.

    In a caller's loop, which may be asyncio, pass anyio as ``library``. ``limiter`` must come from the same library.
    """
    has_begun = has_complained = False

    def begin() -> R:
        nonlocal has_begun
        has_begun = True
        return work()

    while True:
        try:
            result: R = await library.to_thread.run_sync(begin, abandon_on_cancel=abandon_on_cancel, limiter=limiter)
            return result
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
        await library.sleep(TRY_AGAIN_S)
