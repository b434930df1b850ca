"""The workloads of ``benchmarks.worker``. Each repeats an operation for some seconds, usually in concurrent tasks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import statistics
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from tauraft import Cluster
from tauraft.errors import QueueEmpty, WaitTimeout
from tauraft.facade.primitives import AsyncPrimitives

VALUE = bytes(100)
Step = Callable[[int, int], Awaitable[object]]


async def puts(cluster: AsyncPrimitives, tasks: int, seconds: float) -> dict[str, Any]:
    """Put 100-byte values. Each task has its own keys, and one put in flight at a time."""
    return await _drive(tasks, seconds, lambda task, turn: cluster.kv.put(f"bench/{task}/{turn % 1_000}", VALUE))


def puts_blocking(cluster: Cluster, seconds: float) -> dict[str, Any]:
    """Put 100-byte values one at a time, through the blocking API."""
    times = []
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        began = time.perf_counter_ns()
        cluster.kv.put(f"bench/0/{len(times) % 1_000}", VALUE)
        times.append((time.perf_counter_ns() - began) / 1000)
    return {"per_second": len(times) / seconds, "p50_us": statistics.median(times)}


async def large_puts(cluster: AsyncPrimitives, tasks: int, seconds: float) -> dict[str, Any]:
    """Put incompressible values of 1 MiB."""
    value = os.urandom(1 << 20)
    return await _drive(tasks, seconds, lambda task, turn: cluster.kv.put(f"bench/large/{task}", value, timeout=60))


async def waits(cluster: AsyncPrimitives, tasks: int, seconds: float) -> dict[str, Any]:
    """Let each task repeatedly wait for a held lock, and time out after a second."""

    async def wait(task: int, turn: int) -> None:
        with contextlib.suppress(WaitTimeout):
            await cluster.lock("bench/held").acquire(timeout=1.0)

    async with cluster.lock("bench/held"):
        return await _drive(tasks, seconds, wait)


async def gets(cluster: AsyncPrimitives, tasks: int, seconds: float) -> dict[str, Any]:
    """Read one key with linearizable gets."""
    await cluster.kv.put("bench/read", VALUE)
    return await _drive(tasks, seconds, lambda task, turn: cluster.kv.get("bench/read"))


async def lock_pairs(cluster: AsyncPrimitives, tasks: int, seconds: float) -> dict[str, Any]:
    """Acquire and release uncontended locks, one for each task."""

    async def pair(task: int, turn: int) -> None:
        async with cluster.lock(f"bench/{task}"):
            pass

    return await _drive(tasks, seconds, pair)


async def contend(cluster: AsyncPrimitives, tasks: int, seconds: float) -> dict[str, Any]:
    """Let all tasks compete for one lock, so that each completed operation is a handover."""

    async def turn(task: int, turn: int) -> None:
        async with cluster.lock("bench/contended"):
            pass

    return await _drive(tasks, seconds, turn)


async def items(cluster: AsyncPrimitives, tasks: int, seconds: float, background_ack: bool = False) -> dict[str, Any]:
    """Claim and acknowledge the items of a filled queue, for ``seconds`` or until it is empty."""
    queue = cluster.queue("bench/items", background_ack=background_ack)
    await queue.put_many([VALUE] * (1_000 - await queue.len()))
    count, first_index, began = 0, (await cluster.status()).commit_index, time.perf_counter()

    async def work() -> None:
        nonlocal count
        with contextlib.suppress(QueueEmpty):
            while time.perf_counter() - began < seconds:
                async with queue.claim():
                    count += 1

    await asyncio.gather(*(work() for _ in range(tasks)))
    await queue.len()  # this waits for the last acknowledgement
    per_second = count / (time.perf_counter() - began)
    return {"per_second": per_second, "entries_each": ((await cluster.status()).commit_index - first_index) / count}


WORKLOADS: dict[str, Callable[[AsyncPrimitives, int, float], Awaitable[dict[str, Any]]]] = {
    "puts": puts,
    "large_puts": large_puts,
    "waits": waits,
    "gets": gets,
    "lock_pairs": lock_pairs,
    "contend": contend,
    "items": items,
    "items_background_ack": partial(items, background_ack=True),
}


async def _drive(tasks: int, seconds: float, step: Step) -> dict[str, Any]:
    times: list[int] = []

    async def work(task: int, until_ns: int) -> None:
        turn = 0
        while True:
            began = time.perf_counter_ns()
            if began >= until_ns:
                return
            await step(task, turn)
            times.append(time.perf_counter_ns() - began)
            turn += 1

    # The first pass is a warm-up that lasts a quarter as long. Its results are discarded.
    for share in (0.25, 1.0):
        times.clear()
        began, cpu_began = time.perf_counter(), time.process_time()
        until_ns = time.perf_counter_ns() + int(seconds * share * 1e9)
        await asyncio.gather(*(work(task, until_ns) for task in range(tasks)))
        elapsed, cpu = time.perf_counter() - began, time.process_time() - cpu_began
    times.sort()
    return {
        "per_second": len(times) / elapsed,
        "p50_us": statistics.median(times) / 1000,
        "p99_us": times[int(len(times) * 0.99)] / 1000,
        "cpu_us": cpu / len(times) * 1e6,
    }
