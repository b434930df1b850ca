"""A Starlette application with cron jobs, whose lifespan has the database and the manual's queue worker."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from records import NEVER, database, pauses, work, work_in_child
from starlette.applications import Starlette

import tauraft
from tauraft_integrations.starlette import lifespan

cluster = tauraft.AsyncCluster("/raft/shop")


async def work_in_task(name: str) -> None:
    for seconds in pauses(name):
        await asyncio.sleep(seconds)


@cluster.cron(NEVER, name="async", run_now=True)
async def in_task(tick: tauraft.AsyncTick) -> None:
    await work_in_task(tick.job)


@cluster.cron(NEVER, name="thread", run_now=True)
def in_thread(tick: tauraft.AsyncTick) -> None:
    work(tick.job)


@cluster.cron(NEVER, name="spawned", run_now=True, process="spawn")
def spawned(tick: tauraft.AsyncTick) -> None:
    work_in_child(tick.job)


async def send_mail() -> None:
    while True:
        try:
            async with cluster.queue("mail").claim(visibility=15, timeout=None) as job:
                await work_in_task(job.body.decode())
        except Exception:
            logging.exception("the item will be retried")


@asynccontextmanager
async def resources(app: Starlette) -> AsyncIterator[None]:
    await asyncio.to_thread(database.open)
    async with asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(send_mail())
        yield
        worker.cancel()
    database.close()


app = Starlette(lifespan=lifespan(cluster, resources))
