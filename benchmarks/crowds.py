"""The burst workloads of ``python -m benchmarks.growth``, such as many keys that expire at the same moment.

Each measurement runs in its own process, with a durable single-member cluster. It has two results:

- The cost per item is processor time of the member's process, so other load on the machine changes it little.
- The worst wait is the longest put of the *neighbour*, an unrelated client in another process that keeps writing one
  key. This figure is meaningful only on a quiet machine.
"""

from __future__ import annotations

import asyncio
import json
import select
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import tauraft
from tauraft.commands import Enqueue

NAMESPACE: Final = "/raft/crowds"
AT_ONCE: Final = 250  # the number of concurrent calls
A_BATCH: Final = 1_000
SAMPLE: Final = 4 * A_BATCH


def member() -> tauraft.AsyncCluster:
    return tauraft.AsyncCluster(NAMESPACE, preset="local", force_bootstrap=True, timeout=60)


async def in_turns(call: Callable[[int], Any], count: int) -> list[Any]:
    found: list[Any] = []
    for first in range(0, count, AT_ONCE):
        found += await asyncio.gather(*(call(number) for number in range(first, min(count, first + AT_ONCE))))
    return found


async def put_all(cluster: tauraft.AsyncCluster, prefix: str, count: int, moment: float) -> None:
    """Write ``count`` keys that all expire at the monotonic time ``moment``."""
    for first in range(0, count, A_BATCH):
        async with cluster.kv.batch() as batch:
            for number in range(first, first + A_BATCH):
                batch.put(f"{prefix}{number}", b"value", ttl=moment - time.monotonic())


# Each workload below sets up its state and then yields. Only the part after the yield is measured.


async def keys(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Let many keys expire at the same moment."""
    began = time.monotonic()
    await put_all(cluster, "lasting/", SAMPLE, began + 3_600)
    # Use the duration of that sample to choose an expiry time by which all keys will have been written.
    moment = time.monotonic() + 10 + 4 * (time.monotonic() - began) * count / SAMPLE
    await put_all(cluster, "cache/", count, moment)
    await asyncio.sleep(moment - time.monotonic() - 0.1)
    yield
    while await cluster.kv.count("cache/"):
        await asyncio.sleep(0.1)


async def locks(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Acquire many locks in one session, and release them all by closing the session."""
    async with member() as holder:
        yield
        await in_turns(lambda number: holder.lock(f"lock/{number}").acquire(), count)
    async with asyncio.timeout(60):
        while await cluster.lock(f"lock/{count - 1}").locked():
            await asyncio.sleep(0.05)


async def members(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Let many members join a group that is being watched."""
    async with cluster.group("web").watch() as present:
        yield
        joining = asyncio.ensure_future(in_turns(lambda number: cluster.group("web").join(b"10.0.0.5"), count))
        while len(await present.next(60)) < count:
            pass
        await joining


async def waiters(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Pass one lock through many waiting tasks."""
    held = await cluster.lock("popular").acquire()

    async def use() -> None:
        async with cluster.lock("popular"):
            pass

    tasks = [asyncio.ensure_future(use()) for _ in range(count)]
    await cluster.kv.put("sent", b"")
    yield
    await held.release()
    await asyncio.gather(*tasks)


async def delayed(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Let many delayed queue items become ready at the same moment."""
    # If the machine is too slow to enqueue all items by then, the delay becomes negative and is rejected.
    moment = time.monotonic() + 2 + count / 200
    queue = cluster.queue("jobs")
    for _ in range(0, count, A_BATCH):
        await cluster.transaction(*[Enqueue("jobs", b"item", delay=moment - time.monotonic())] * A_BATCH)
    await asyncio.sleep(moment - time.monotonic() - 0.1)
    yield
    while (await queue.stats()).delayed:
        await asyncio.sleep(0.1)


async def purged(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Purge a queue of many items.

    An earlier purge fills the cluster's record of finished items, so each item purged here also evicts an older one.
    """
    queue = cluster.queue("jobs")
    for wanted in (10_000, count):
        await queue.purge()
        for _ in range(0, wanted, A_BATCH):
            await queue.put_many([b"item"] * A_BATCH)
    yield
    await queue.purge()


async def deleted(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Delete many keys with one call that uses ``in_parts=True``."""
    for first in range(0, count, A_BATCH):
        async with cluster.kv.batch() as batch:
            for number in range(first, first + A_BATCH):
                batch.put(f"cache/{number}", b"value")
    yield
    await cluster.kv.delete(prefix="cache/", in_parts=True)


async def jobs(cluster: tauraft.AsyncCluster, count: int) -> AsyncIterator[None]:
    """Run many cron jobs that are all due in the same second."""
    ran: list[int] = []
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=5 + count // 100)
    worker = member()

    def declare(number: int) -> None:
        @worker.cron(due, name=f"job/{number}")
        async def job(tick: object) -> None:
            ran.append(number)

    for number in range(count):
        declare(number)
    async with worker:
        await asyncio.sleep(due.timestamp() - time.time() - 0.2)
        yield
        while len(ran) < count:
            await asyncio.sleep(0.02)


# Each workload with its base number of items. ``benchmarks.growth`` compares that size with ten times as many items.
CROWDS: Final[dict[str, tuple[Callable[[tauraft.AsyncCluster, int], AsyncIterator[None]], int]]] = {
    "keys": (keys, 20_000),
    "locks": (locks, 1_000),
    "members": (members, 300),
    "waiters": (waiters, 300),
    "delayed": (delayed, 1_000),
    "purged": (purged, 5_000),
    "deleted": (deleted, 5_000),
    "jobs": (jobs, 100),
}


class Neighbour:
    """An unrelated client in another process, which shows how long a burst stalls other clients."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.crowds", "neighbour"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.worst_ms()  # waits until the client is writing

    def worst_ms(self) -> float:
        """Return the duration of the client's slowest put since the previous call, in milliseconds."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        return float(self._process.stdout.readline())

    def end(self) -> None:
        self._process.communicate()

    @staticmethod
    def run() -> None:
        with tauraft.Client(NAMESPACE, timeout=60) as client:
            client.kv.put("neighbour", b"")
            worst_s = 0.0
            while True:
                began = time.monotonic()
                client.kv.put("neighbour", b"")
                worst_s = max(worst_s, time.monotonic() - began)
                if select.select([sys.stdin], [], [], 0.005)[0]:
                    if not sys.stdin.readline():
                        return
                    print(round(worst_s * 1e3, 1), flush=True)
                    worst_s = 0.0


async def measure(name: str, count: int) -> dict[str, float]:
    async with member() as cluster:
        await cluster.kv.put("first", b"")
        neighbour = await asyncio.to_thread(Neighbour)
        try:
            async with aclosing(CROWDS[name][0](cluster, count)) as crowd:  # type: ignore[type-var]
                await anext(crowd)
                await asyncio.to_thread(neighbour.worst_ms)
                began = time.process_time()
                await anext(crowd, None)
                used_s = time.process_time() - began
            worst_ms = await asyncio.to_thread(neighbour.worst_ms)
        finally:
            await asyncio.to_thread(neighbour.end)
    return {"us_each": round(used_s / count * 1e6, 1), "worst_ms": worst_ms}


if __name__ == "__main__":
    if sys.argv[1] == "neighbour":
        Neighbour.run()
    else:
        print(json.dumps(asyncio.run(measure(sys.argv[1], int(sys.argv[2])))), flush=True)
