"""The processes that ``ageing.py`` starts: a member with its load, or a short-lived client.

Each member takes a lock with a new name for every request, calls a third-party plugin, feeds and serves a queue, and
declares a job for each second. The cluster writes automatic backups. Member 0 also starts its SQL process.

A member answers each line on stdin with a line on stdout, and stops at the end of stdin.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import tauraft
from tauraft.fsm import FSM, Context, Table, applies

NAMESPACE: Final = "/raft/ageing"
MEMBERS: Final = 3
TIMEOUT_S: Final = 60
REQUEST_PAUSE_S: Final = 2.0
WORKER_PAUSE_S: Final = 0.05


class Tally(FSM, name="ageing.tally"):
    sums: Table[str, int]

    @applies
    def add(self, context: Context, name: str) -> int:
        self.sums[name] = self.sums.get(name, 0) + 1
        return self.sums[name]


async def member(folder: Path, number: int) -> None:
    cluster = tauraft.AsyncCluster(
        NAMESPACE,
        data_dir=folder / f"m{number}",
        expect=MEMBERS,
        plugins=[Tally],
        backup_url=str(folder / "backups"),
        timeout=TIMEOUT_S,
    )
    totals = Counter({"total errors": 0})

    @cluster.cron("@every 1s", name="beat")
    async def beat(tick: tauraft.AsyncTick) -> None:
        await cluster.kv.put("beat", str(tick.scheduled_at))

    async def request() -> None:
        async with cluster.lock(f"order/{uuid.uuid4()}", timeout=10):
            if await cluster.submit(Tally.add("orders")) % 4 == 0:
                await cluster.queue("mail").put("x" * 100, id=str(uuid.uuid4()), dedupe_for=60)
        totals["total requests"] += 1

    async def work() -> None:
        async with cluster.queue("mail").claim(timeout=None):
            totals["total queue items"] += 1

    async def repeat(step: Callable[[], Coroutine[Any, Any, None]], pause_s: float) -> None:
        while True:
            try:
                await asyncio.create_task(step())  # a server also has a new task for each request
            except tauraft.TauraftError as error:
                totals["total errors"] += 1
                logging.warning("%s raised %r", step.__name__, error)
            await asyncio.sleep(pause_s)

    async with cluster, asyncio.TaskGroup() as tasks:
        if number == 0:
            await cluster.sql("SELECT count(*) FROM locks")
        load = tasks.create_task(repeat(request, REQUEST_PAUSE_S)), tasks.create_task(repeat(work, WORKER_PAUSE_S))
        while question := await asyncio.to_thread(sys.stdin.readline):
            await cluster.check_thread()
            print(json.dumps({**census(), **totals}) if question == "census\n" else cluster.peer_id, flush=True)
        for task in load:
            task.cancel()


def census() -> dict[str, int]:
    """Count the live objects that the garbage collector tracks, by type, and all of Python's memory blocks."""
    gc.collect()
    found = Counter({"memory, Python's blocks": sys.getallocatedblocks()})
    for kind, count in Counter(map(type, gc.get_objects())).items():
        found[f"objects of {kind.__qualname__}"] += count
    return found


def client(folder: Path, turn: int) -> None:
    with (
        tauraft.Client(NAMESPACE, data_dir=folder / "m0", timeout=TIMEOUT_S) as cluster,
        cluster.lock(f"script/{turn}", timeout=TIMEOUT_S),
    ):
        if turn % 2:
            os._exit(0)


def main() -> None:
    role, folder, number = sys.argv[1:]
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    if role == "member":
        asyncio.run(member(Path(folder), int(number)))
    else:
        client(Path(folder), int(number))


if __name__ == "__main__":
    main()
