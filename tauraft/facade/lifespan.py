"""Runs an async cluster object around an application, so that work runs only while the application is up (SAFETY 103).

The cluster object starts, the application starts, and only then are cron runs taken. At the end, runs and claims are
drained, the application shuts down, and the cluster object closes.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeVar

import anyio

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
        async with cluster, application() as state:
            caller = cluster._caller
            try:
                await cron.application_started()
                yield state
                await _drain(caller, cron)
            finally:
                cron.application_stops("shutdown")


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
