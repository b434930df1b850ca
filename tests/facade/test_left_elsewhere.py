"""Tests ``with`` blocks that are entered in one thread or task and exited in another.

This happens in generators, such as test fixtures and the dependencies of web frameworks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
import trio

from tests.facade.facades import awaited, blocking
from tests.facade.kinds_of_holds import KINDS, host, is_free, take_and_give_back
from tests.server.service.machine_replica import MachineHost

__all__ = ["host"]


def holding(block: Any) -> Iterator[Any]:
    with block as held:
        yield held


async def holding_async(block: Any) -> AsyncIterator[None]:
    async with block:
        yield


@pytest.mark.parametrize("kind", KINDS)
def test_a_block_exited_on_another_thread_releases_its_hold(host: MachineHost, kind: str) -> None:
    take, wanted = KINDS[kind]
    with blocking(host) as cluster, blocking(host) as other, ThreadPoolExecutor(1) as thread:
        generator = holding(take(cluster))
        next(generator)
        assert thread.submit(next, generator, "its end").result() == "its end"
        take_and_give_back(other, wanted, "nowhere")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.backend("asyncio")
async def test_a_block_exited_in_another_asyncio_task_releases_its_hold(host: MachineHost, kind: str) -> None:
    take, wanted = KINDS[kind]
    async with awaited(host) as cluster, awaited(host) as other:
        generator = holding_async(take(cluster))

        async def step() -> bool:
            return await anext(generator, "its end") == "its end"

        assert not await asyncio.create_task(step())
        assert await asyncio.create_task(step())
        await asyncio.wait_for(is_free(other, wanted), 5)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_block_exited_in_another_trio_task_releases_its_hold(host: MachineHost, kind: str) -> None:
    take, wanted = KINDS[kind]
    async with awaited(host) as cluster, awaited(host) as other:
        generator = holding_async(take(cluster))

        async def step(is_last: bool) -> None:
            assert (await anext(generator, "its end") == "its end") is is_last

        for is_last in (False, True):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(step, is_last)
        with trio.fail_after(5):
            await is_free(other, wanted)


@pytest.mark.parametrize(
    "shared", [lambda c: c.semaphore("s", 3), lambda c: c.rwlock("r").read], ids=["permits", "readers"]
)
def test_blocks_that_share_a_handle_each_release_their_own_hold(
    host: MachineHost, shared: Callable[[Any], Any]
) -> None:
    """The blocks are entered on one thread and exited in a different order, one of them on another thread."""
    with blocking(host) as cluster, ThreadPoolExecutor(1) as thread:
        handle = shared(cluster)
        generators = [holding(handle) for _ in range(3)]
        first, second, third = (next(generator) for generator in generators)
        thread.submit(next, generators[1], None).result()
        for hold, is_held in ((first, True), (second, False), (third, True)):
            assert hold._is_released is not is_held
        next(generators[0], None)
        third.verify()
        next(generators[2], None)


def test_an_exit_stack_closed_on_another_thread_releases_its_locks(host: MachineHost) -> None:
    with blocking(host) as cluster, ThreadPoolExecutor(1) as thread:
        stack = ExitStack()
        for name in ("a", "b"):
            stack.enter_context(cluster.lock(name))
        thread.submit(stack.close).result()
        assert not cluster.lock("a").locked() and not cluster.lock("b").locked()
