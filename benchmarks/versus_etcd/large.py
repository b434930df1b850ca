"""The workloads with a large state: memory, a restart after a kill, and a new member that catches up."""

from __future__ import annotations

import asyncio
import random
import statistics
from functools import partial
from typing import Final

from benchmarks.versus_etcd.servers import FOUNDERS, NEWCOMER, VALUE, Servers, steady_writer

KEYS_A_WRITE: Final = 100  # etcd accepts at most 128 in a transaction
WRITERS: Final = 4
LAST_KEY: Final = "last"
POLL_S: Final = 0.25  # rare enough that answering the polls costs the nodes next to nothing


async def measure_large(servers: Servers, keys: int) -> dict[str, float]:
    """Fill a new cluster with ``keys`` keys, and return the figures by their row in the table."""
    servers.start(*FOUNDERS)
    await _fill(servers, keys)
    await _until_complete(servers, *FOUNDERS)
    figures = {"memory of a node after the keys were written, MB": statistics.mean(map(servers.memory_mb, FOUNDERS))}

    servers.kill(*FOUNDERS)
    servers.start(*FOUNDERS)
    await _until_complete(servers, *FOUNDERS)
    figures["restart after a kill, processor seconds per node"] = statistics.mean(map(servers.processor_s, FOUNDERS))
    figures["memory of a node after the restart, MB"] = statistics.mean(map(servers.memory_mb, FOUNDERS))

    leader, term = await servers.leader()
    async with servers.connect(leader) as connection, steady_writer(connection, 0.1) as durations:
        await servers.admit_newcomer()
        before_s = sum(map(servers.processor_s, FOUNDERS))
        servers.start(NEWCOMER)
        await servers.until(partial(servers.has_key, NEWCOMER, LAST_KEY), POLL_S)
    await servers.until_quiet()
    return figures | {
        "a new member catches up, its processor seconds": servers.processor_s(NEWCOMER),
        "processor seconds of the three others meanwhile": sum(map(servers.processor_s, FOUNDERS)) - before_s,
        "longest write of another client meanwhile, ms": max(durations) * 1e3,
        "elections meanwhile": (await servers.leader())[1] - term,
    }


async def _fill(servers: Servers, keys: int) -> None:
    """Write the keys in a shuffled order, and then ``LAST_KEY``."""
    numbers = random.Random(0).sample(range(keys), keys)
    starts = iter(range(0, keys, KEYS_A_WRITE))
    leader, _ = await servers.leader()
    async with servers.connect(leader) as connection:

        async def write() -> None:
            for start in starts:
                await connection.put_all(
                    [f"key/{number:09}" for number in numbers[start : start + KEYS_A_WRITE]], VALUE
                )

        await asyncio.gather(*(write() for _ in range(WRITERS)))
        await connection.put(LAST_KEY, VALUE)


async def _until_complete(servers: Servers, *nodes: int) -> None:
    """Wait until each of the nodes has applied every write, and has finished its background work."""
    for node in nodes:
        await servers.until(partial(servers.has_key, node, LAST_KEY), POLL_S)
    await servers.until_quiet()
