"""Worker threads for what would block the engine's loop: files, names of hosts, plugins' hooks.

The program around us may use up the threads that the system gives it; in containers there are often few hundred. Then the work waits until
there is one again. An error instead would end the replica, and with it all that this process holds.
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
    """As ``trio.to_thread.run_sync``, but if the system gives this process no thread, it waits for one.

    ``library``: anyio, in a caller's loop, which may be asyncio's; ``limiter`` is one of the same.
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
                    "background work waits for a thread: %s (see `ulimit -u`, and the limits of its container)", error
                )
                has_complained = True
        await library.sleep(TRY_AGAIN_S)
