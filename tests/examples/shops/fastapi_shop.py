"""The shop application for uvicorn. It does the same as `shop.py`, but with asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import PlainTextResponse
from shop import note

import tauraft
from tauraft_integrations.starlette import get_cluster, lifespan

cluster = tauraft.AsyncCluster("/raft/shop")


@cluster.cron("@every 1s", name="report", run_on="any")
async def report(tick: tauraft.AsyncTick) -> None:
    at = tick.scheduled_at.timestamp()
    note("runs", "begun", at, tick.token)
    await asyncio.sleep(0.1)
    note("runs", "ended", at, tick.token)


async def ship() -> None:
    while True:
        try:
            async with cluster.queue("parcels").claim(timeout=None) as claim:
                note("parcels", claim.id, claim.token)
        except tauraft.Shutdown:
            return
        except tauraft.TauraftError as error:
            note("troubles", repr(error))
            await asyncio.sleep(0.5)


@asynccontextmanager
async def shipping(app: FastAPI) -> AsyncIterator[None]:
    ships = asyncio.create_task(ship())
    note("workers")
    yield
    ships.cancel()


app = FastAPI(lifespan=lifespan(cluster, shipping))


@app.get("/", response_class=PlainTextResponse)
async def order(number: str, cluster: Annotated[tauraft.AsyncCluster, Depends(get_cluster)]) -> str:
    async with cluster.lock("orders") as hold:
        entry = await cluster.kv.get("orders")
        count = 1 if entry is None else int(entry.value) + 1
        note("orders", hold.token, count)
        await cluster.fenced(hold.token).put("orders", str(count))
    await cluster.queue("parcels").put(number, id=number)
    return str(hold.token)


@app.exception_handler(tauraft.TauraftError)
async def not_now(request: Request, error: tauraft.TauraftError) -> PlainTextResponse:
    return PlainTextResponse(repr(error), status_code=503)
