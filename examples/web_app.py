"""A web application whose worker processes share a lock, a stock counter and a cron job.

    uvicorn web_app:app --workers 4
    gunicorn web_app:app --preload --workers 4 --worker-class asgi

Every worker opens the same cluster. The workers on one machine share a data directory, so only one of them runs the
replica. The other workers are clients of that replica, and one of them takes over if its process dies.

The cluster object is created at import time, which does no I/O. Each worker starts the object in ``lifespan``, after
the server has forked.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import tauraft

STOCK = int(os.environ.get("STOCK", "100"))
REPORT_EVERY_S = int(os.environ.get("REPORT_EVERY_S", "60"))

cluster = tauraft.AsyncCluster("/raft/web")


async def buy(request: Request) -> JSONResponse:
    """Sell one item. The lock prevents other workers from changing the stock between the read and the write."""
    async with cluster.lock("stock", timeout=30) as hold:
        entry = await cluster.kv.get("stock")
        left = STOCK if entry is None else int(entry.value)
        if left == 0:
            return JSONResponse({"sold": False, "worker": os.getpid()}, status_code=409)
        # The cluster rejects this write if the lock has been lost, for example during a long pause of this process.
        await cluster.fenced(hold.token).put("stock", str(left - 1))
    return JSONResponse({"sold": True, "left": left - 1, "worker": os.getpid()})


async def reports(request: Request) -> JSONResponse:
    """List the runs of the cron job as pairs of scheduled time and worker pid, oldest first."""
    return JSONResponse([key.split("/")[1:] for key in await cluster.kv.keys("reports/")])


@cluster.cron(f"@every {REPORT_EVERY_S}s", name="report", run_on="any")
async def report(tick: tauraft.AsyncTick) -> None:
    """Record a run. Every worker declares this job, but only one of the live workers runs it at each scheduled time."""
    await cluster.kv.put(f"reports/{tick.scheduled_at:%Y-%m-%dT%H:%M:%S}/{os.getpid()}", str(tick.token))


async def not_now(request: Request, error: Exception) -> JSONResponse:
    """Turn a tauraft error into a 503 response. ``outcome`` says whether the operation may have taken effect."""
    assert isinstance(error, tauraft.TauraftError)
    return JSONResponse({"error": error.code, "outcome": error.outcome, "message": str(error)}, status_code=503)


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with cluster:
        yield


app = Starlette(
    routes=[Route("/buy", buy, methods=["POST"]), Route("/reports", reports)],
    exception_handlers={tauraft.TauraftError: not_now},
    lifespan=lifespan,
)
