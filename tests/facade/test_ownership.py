"""Tests who may release a hold through a handle, and what happens when a block is entered on a hold that has ended."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import Any
from unittest import mock

import anyio
import pytest

import tauraft
from tauraft import errors
from tauraft.commands import Ack, Enqueue
from tauraft.testing import AsyncMemoryCluster, MemoryCluster
from tests.async_tests import async_fixture, on_both_backends


@async_fixture
async def async_cluster() -> AsyncIterator[AsyncMemoryCluster]:
    async with AsyncMemoryCluster() as cluster:
        with anyio.fail_after(60):
            yield cluster


async def in_a_helper_task(call: Callable[[], Awaitable[Any]]) -> None:
    """Run ``call`` in a separate task, as ``asyncio.shield`` does."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(call)


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


# ---- releasing through a handle ----


@on_both_backends
async def test_a_lock_is_released_whichever_step_runs_in_a_helper_task(async_cluster: AsyncMemoryCluster) -> None:
    async def directly(call: Callable[[], Awaitable[Any]]) -> None:
        await call()

    for lock in (
        async_cluster.lock("x"),
        async_cluster.lock("x", reentrant="task"),
        async_cluster.lock("x", reentrant="session"),
    ):
        for acquiring in (directly, in_a_helper_task):
            for releasing in (directly, in_a_helper_task):
                await acquiring(lock.acquire)
                await releasing(lock.release)
                assert not await lock.locked()
                with pytest.raises(errors.NotHolder):
                    await lock.release()


@on_both_backends
async def test_nested_reentrant_handles_each_release_one_level(async_cluster: AsyncMemoryCluster) -> None:
    outer, inner, innermost = (async_cluster.lock("x", reentrant="task") for _ in range(3))
    for lock in (outer, inner, innermost):
        await lock.acquire()
    await in_a_helper_task(innermost.release)
    await inner.release()
    assert await outer.locked()
    await outer.release()
    assert not await outer.locked()


@on_both_backends
async def test_the_hold_of_a_running_task_is_not_released_by_another(async_cluster: AsyncMemoryCluster) -> None:
    lock = async_cluster.lock("x")

    async def fail_to_acquire_and_release() -> None:
        assert await lock.try_acquire() is None
        with pytest.raises(errors.NotHolder):
            await lock.release()

    async def hold(task_status: Any) -> None:
        await lock.acquire()
        await in_a_helper_task(fail_to_acquire_and_release)
        task_status.started()
        await anyio.sleep_forever()

    async with anyio.create_task_group() as tasks:
        await tasks.start(hold)
        with pytest.raises(errors.NotHolder):
            await lock.release()
        assert await lock.locked()
        tasks.cancel_scope.cancel()


@on_both_backends
async def test_a_task_does_not_release_the_hold_of_the_task_that_started_it(async_cluster: AsyncMemoryCluster) -> None:
    async def clean_up() -> None:
        with pytest.raises(errors.NotHolder):
            await lock.release()

    for lock in (async_cluster.lock("x"), async_cluster.lock("x", reentrant="task")):
        async with lock:
            await in_a_helper_task(clean_up)
            assert await lock.locked()


@pytest.mark.parametrize("method", ["acquire", "try_acquire"])
@pytest.mark.backend("asyncio")
async def test_a_task_whose_wait_failed_does_not_release_what_another_acquired_in_wait_for(method: str) -> None:
    async with AsyncMemoryCluster() as cluster:
        lock = cluster.lock("x")

        async def rival() -> None:
            assert await asyncio.shield(lock.try_acquire()) is None
            with pytest.raises(errors.NotHolder):
                await lock.release()

        await asyncio.wait_for(asyncio.shield(getattr(lock, method)()), 60)
        await asyncio.create_task(rival())
        await lock.release()


@on_both_backends
async def test_a_task_releases_what_it_awaited_even_if_another_made_the_call(async_cluster: AsyncMemoryCluster) -> None:
    lock = async_cluster.lock("x")
    acquiring = lock.acquire()

    async def work() -> None:
        await acquiring
        await lock.release()

    await in_a_helper_task(work)
    assert not await lock.locked()


@on_both_backends
async def test_methods_that_remember_their_caller_are_still_coroutine_functions(
    async_cluster: AsyncMemoryCluster,
) -> None:
    lock = async_cluster.lock("x")
    assert inspect.iscoroutinefunction(lock.acquire) and inspect.iscoroutinefunction(type(lock).release)
    assert list(inspect.signature(lock.acquire).parameters) == ["timeout", "blocking"]


@on_both_backends
async def test_the_late_release_of_a_lost_hold_leaves_the_next_one_alone(async_cluster: AsyncMemoryCluster) -> None:
    lock = async_cluster.lock("x", ttl=5, renew=False)

    async def acquire_and_finish() -> None:
        await lock.acquire()

    await in_a_helper_task(acquire_and_finish)
    async_cluster.advance(6)
    await in_a_helper_task(acquire_and_finish)
    with pytest.raises(errors.NotHolder):
        await lock.release()
    assert await lock.locked()
    await lock.release()
    assert not await lock.locked()


def test_a_thread_releases_only_for_itself_or_for_one_that_has_finished(cluster: MemoryCluster) -> None:
    lock = cluster.lock("x")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        with pytest.raises(errors.NotHolder):
            lock.release()
    lock.release()
    assert not lock.locked()


def test_each_thread_releases_its_level_of_a_lock_that_the_session_holds(cluster: MemoryCluster) -> None:
    lock = cluster.lock("x", reentrant="session")
    lock.acquire()
    thread = threading.Thread(target=lambda: (lock.acquire(), lock.release()))
    thread.start()
    thread.join()
    lock.release()
    assert not lock.locked()


@pytest.mark.backend("asyncio")
async def test_parties_that_share_a_barrier_may_wrap_each_step_in_wait_for() -> None:
    async with AsyncMemoryCluster() as cluster:
        barrier = cluster.double_barrier("b", 3)

        async def party(wraps_enter: bool) -> None:
            await (asyncio.shield(barrier.enter()) if wraps_enter else barrier.enter())
            await asyncio.wait_for(asyncio.shield(barrier.leave()), 60)

        await asyncio.gather(party(True), party(False), party(True))
        assert (await barrier.info()).arrived == 0


# ---- entering a block on a hold that has ended ----

HOLDS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda cluster: cluster.lock("x").acquire(),
    "permit": lambda cluster: cluster.semaphore("x", 1).acquire(),
    "read lock": lambda cluster: cluster.rwlock("x").read.acquire(),
    "term": lambda cluster: cluster.election("x").campaign(),
    "membership": lambda cluster: cluster.group("x").join(),
    "lease": lambda cluster: cluster.lease(5),
    "claim": lambda cluster: cluster.queue("x").claim(),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", HOLDS)
def test_a_block_is_not_entered_on_what_was_released_or_lost(cluster: MemoryCluster, kind: str) -> None:
    cluster.queue("x").put_many([b"", b""])
    with HOLDS[kind](cluster) as released:
        pass
    lost = HOLDS[kind](cluster)
    lost._tenure.lose()
    assert lost.lost.wait(60)
    for over in (released, lost):
        with pytest.raises((errors.LockLost, errors.StaleClaim)), over:
            pytest.fail("the body ran")


@on_both_backends
async def test_an_async_block_is_not_entered_on_what_has_expired(async_cluster: AsyncMemoryCluster) -> None:
    await async_cluster.queue("x").put(b"")
    claim, hold = (
        await async_cluster.queue("x").claim(visibility=5),
        await async_cluster.lock("x", ttl=5, renew=False).acquire(),
    )
    async_cluster.advance(6)
    async with AsyncExitStack() as stack:
        with pytest.raises(errors.StaleClaim):
            await stack.enter_async_context(claim)
        with pytest.raises(errors.LockLost):
            await stack.enter_async_context(hold)


def test_a_partition_is_not_entered_after_its_worker_has_left(cluster: MemoryCluster) -> None:
    with cluster.partitioner("x", 1) as worker:
        partition = worker.next()
    with pytest.raises(errors.LockLost), partition:
        pytest.fail("the body ran")


def test_a_body_does_not_begin_if_its_hold_is_lost_right_after_the_grant(cluster: MemoryCluster) -> None:
    def lose(term: Any) -> None:
        term._tenure.lose()
        assert term.lost.wait(60)

    with pytest.raises(errors.LeadershipLost), cluster.election("x", on_elected=lose).leadership():
        pytest.fail("the body ran")


@pytest.mark.parametrize("in_a_transaction", [True, False])
def test_a_block_that_acknowledges_its_item_may_use_the_id_again(
    cluster: MemoryCluster, in_a_transaction: bool
) -> None:
    queue = cluster.queue("x")
    queue.put(b"first", id="same")
    with queue.claim() as job:
        if in_a_transaction:
            cluster.transaction(Ack(job.token), Enqueue("x", b"second", "same"))
        else:
            cluster.submit(Ack(job.token))
            queue.put(b"second", id="same")
    assert queue.pop().body == b"second"
    assert not any(cluster._caller.expected.values())


def test_the_acknowledgement_of_a_later_item_with_the_same_id_does_not_count(cluster: MemoryCluster) -> None:
    queue = cluster.queue("x")
    queue.put(b"first", id="same")
    with pytest.raises(errors.StaleClaim), queue.claim():
        queue.delete()
        queue.put(b"second", id="same")
        with queue.claim() as later:
            cluster.transaction(Ack(later.token))


@pytest.mark.parametrize(
    ("kind", "method"),
    [(tauraft.AsyncLock, "release"), (tauraft.AsyncLock, "acquire"), (tauraft.AsyncDoubleBarrier, "leave")],
)
def test_an_application_can_mock_a_handle_with_autospec(kind: type, method: str) -> None:
    mocked = getattr(mock.create_autospec(kind, instance=True), method)
    asyncio.run(mocked())
    mocked.assert_awaited_once_with()
