"""The workloads with a small state: throughput, startup, failover and memory."""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.versus_etcd.servers import FOUNDERS, VALUE, Connection, Servers, steady_writer

KEYS: Final = 1_000
IN_FLIGHT: Final = 64
CONTENDERS: Final = 16
WARM_UP: Final = 0.2  # the length of the uncounted warm-up, as a fraction of each measurement


async def measure_small(servers: Servers, seconds: float, puts: int) -> dict[str, float]:
    """Run each workload for ``seconds`` on a new cluster, and return the figures by their row in the table."""
    figures = {"time from starting three empty nodes to the first write, s": await _start(servers)}
    await servers.until_quiet()
    figures["memory of an idle node, MB"] = statistics.mean(map(servers.memory_mb, FOUNDERS))
    leader, _ = await servers.leader()
    async with servers.connect(leader) as connection:
        numbers = iter(range(puts))

        async def fill() -> None:
            for number in numbers:
                await connection.put(f"key/{number % KEYS}", VALUE)

        await asyncio.gather(*(fill() for _ in range(IN_FLIGHT)))
    figures[f"memory after {puts:,} puts, MB"] = statistics.mean(map(servers.memory_mb, FOUNDERS))
    servers.kill(*FOUNDERS)
    figures[f"time to the next write after killing all nodes, with {puts:,} puts, s"] = await _start(servers)
    await servers.until_quiet()

    leader, _ = await servers.leader()
    async with servers.connect(leader) as connection:
        figures |= await _throughput(connection, seconds)
    figures[f"lock handovers per second, {CONTENDERS} clients on one lock"] = await _handovers(servers, leader, seconds)
    async with servers.connect(leader) as connection, steady_writer(connection, 0.005) as durations:
        await asyncio.sleep(0.5)
        servers.kill(leader)
        await asyncio.sleep(0.5)
    figures["longest pause in writes when the leader is killed, ms"] = max(durations) * 1e3
    return figures


async def _start(servers: Servers) -> float:
    """Start the three nodes, and return how long it takes until a write is acknowledged."""

    async def write() -> bool:
        async with servers.connect(FOUNDERS[0]) as connection:
            await connection.put_somewhere("first", VALUE)
            acknowledged.append(time.monotonic())
        return True

    acknowledged: list[float] = []
    began = time.monotonic()
    servers.start(*FOUNDERS)
    for node in FOUNDERS:  # a refused client backs off, which would be counted as the servers' startup time
        await servers.until(partial(servers.is_listening, node))
    await servers.until(write)
    return acknowledged[0] - began


async def _throughput(connection: Connection, seconds: float) -> dict[str, float]:
    numbers = itertools.count()

    async def put() -> None:
        await connection.put(f"key/{next(numbers) % KEYS}", VALUE)

    async def get() -> None:
        if await connection.get("key/0") != VALUE:
            raise SystemExit("a key that was written before the restart is lost")

    async def lock() -> None:
        async with connection.lock("free"):
            pass

    many_puts = await _repeat([put] * IN_FLIGHT, seconds)
    return {
        "puts per second, one client": len(await _repeat([put], seconds)) / seconds,
        "linearizable reads per second, one client": len(await _repeat([get], seconds)) / seconds,
        "lock and unlock cycles per second, one client": len(await _repeat([lock], seconds)) / seconds,
        f"puts per second, {IN_FLIGHT} in flight": len(many_puts) / seconds,
        f"p99 latency of puts, {IN_FLIGHT} in flight, ms": sorted(many_puts)[len(many_puts) * 99 // 100] * 1e3,
        f"reads per second, {IN_FLIGHT} in flight": len(await _repeat([get] * IN_FLIGHT, seconds)) / seconds,
    }


async def _handovers(servers: Servers, leader: int, seconds: float) -> float:
    """Return how many times per second a contended lock passes from one client to a different one."""
    holders: list[tuple[float, Connection]] = []

    async def hold(connection: Connection) -> None:
        async with connection.lock("contended"):
            holders.append((time.monotonic(), connection))

    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(servers.connect(leader)) for _ in range(CONTENDERS)]
        start = time.monotonic() + WARM_UP * seconds
        await _repeat([partial(hold, connection) for connection in connections], seconds)
    counted = [holder for moment, holder in holders if start <= moment < start + seconds]
    return sum(one is not other for one, other in itertools.pairwise(counted)) / seconds


async def _repeat(steps: list[Callable[[], Awaitable[None]]], seconds: float) -> list[float]:
    """Repeat each step in a task of its own. Return the durations of the steps that ended within the measurement."""
    start = time.monotonic() + WARM_UP * seconds
    durations: list[float] = []

    async def repeat(step: Callable[[], Awaitable[None]]) -> None:
        while (began := time.monotonic()) < start + seconds:
            await step()
            if start <= (ended := time.monotonic()) < start + seconds:
                durations.append(ended - began)

    await asyncio.gather(*map(repeat, steps))
    return durations
