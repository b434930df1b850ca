"""Runs an async cluster object around an application, so that work runs only while the application is up (SAFETY 103).

The cluster object starts, the application starts, and only then are cron runs taken. At the end, runs and claims are
drained, the application shuts down, and the cluster object closes.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeVar

import anyio
import anyio.lowlevel

from tauraft.engine.bridge import scope_here
from tauraft.facade.drain import DRAIN_POLL_S, Drain

if TYPE_CHECKING:
    from tauraft.facade.caller_core import CallerCore
    from tauraft.facade.primitives import AsyncPrimitives
    from tauraft_primitives.cron.handle import AsyncCron

T = TypeVar("T")

# gunicorn cancels a lifespan's shutdown, or aborts its worker, after 30 s, whatever its ``graceful_timeout`` is.
GUNICORN_DRAIN_S: Final = 15.0


@asynccontextmanager
async def around(
    cluster: AsyncPrimitives, cron: AsyncCron, application: Callable[[], AbstractAsyncContextManager[T]]
) -> AsyncIterator[T]:
    """Enter ``cluster`` and then ``application()``, and yield the value of the latter."""
    with cron.admission.from_startup():
        async with cluster, _deferred_cancellation(cluster._caller.shutdown_timeout) as defer, application() as state:
            caller = cluster._caller
            try:
                await cron.application_started()
                yield state
                try:
                    await _drain(caller, cron)
                except anyio.get_cancelled_exc_class() as cancellation:
                    defer(cancellation)  # it would skip the code after the application's ``yield``
            finally:
                cron.application_stops("shutdown")


@asynccontextmanager
async def _deferred_cancellation(timeout_s: float) -> AsyncIterator[Callable[[BaseException], None]]:
    """Yield a function that postpones a caught cancellation until the block ends, for at most ``timeout_s``."""
    to_raise: list[BaseException] = []

    def defer(cancellation: BaseException) -> None:
        # A cancelled scope raises again by itself, but asyncio's ``Task.cancel`` raises only once.
        if anyio.current_effective_deadline() != -math.inf:
            to_raise.append(cancellation)
        scope.shield, scope.deadline = True, anyio.current_time() + timeout_s

    with anyio.CancelScope() as scope:
        yield defer
    if to_raise:
        raise to_raise.pop()
    await anyio.lowlevel.checkpoint_if_cancelled()


async def _drain(caller: CallerCore, cron: AsyncCron) -> None:
    """Wait for the runs and claims in progress. Locks and leaderships are left out, because the shutdown ends those."""
    cron.application_stops("draining")
    timeout_s = caller.shutdown_timeout
    if os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn/"):
        timeout_s = min(timeout_s, GUNICORN_DRAIN_S)
    drain = Drain([caller.work], timeout_s, anyio.current_time)
    try:
        while drain.has_time_left() and caller.lifecycle.is_running:
            if drain.busy_workers() <= {scope_here()} and not cron.is_busy:
                return
            await anyio.sleep(DRAIN_POLL_S)
    finally:
        drain.end()
