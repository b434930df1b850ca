"""Tests whose cancellation ends a block in which an earlier cancellation has left ``Task.cancelling()`` raised."""

from __future__ import annotations

import asyncio
import signal
from contextlib import ExitStack, asynccontextmanager, suppress

import anyio
import pytest

from tauraft import errors
from tauraft.engine.block_scope import BlockScope
from tauraft.facade.caller import AsyncCaller
from tauraft.facade.primitives import AsyncPrimitives
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.facade.facades import NAMESPACE, awaited, end_session
from tests.server.service.machine_replica import MachineHost

pytestmark = [pytest.mark.backend("asyncio"), pytest.mark.dependency_internals]


@pytest.fixture
def host():
    return MachineHost(HOLDERS)


async def recover_from_failures():
    """Let a child task fail, and time out as the libraries do that never call ``uncancel``."""

    async def fail():
        raise ConnectionError

    with pytest.raises(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
    with suppress(asyncio.CancelledError):
        asyncio.current_task().cancel()
        await wait_long()


async def wait_long():
    await asyncio.sleep(30)


@asynccontextmanager
async def partition(cluster):
    async with cluster.partitioner("p", 1) as worker, await worker.next():
        yield


@asynccontextmanager
async def nested(cluster):
    async with cluster.leadership("e"), cluster.lock("x"), cluster.lock("y"):
        yield


BLOCKS = {
    "lock": (lambda cluster: cluster.lock("x"), errors.LockLost),
    "lock_all": (lambda cluster: cluster.lock_all(["x", "y"]), errors.LockLost),
    "semaphore": (lambda cluster: cluster.semaphore("s", 1), errors.LockLost),
    "leadership": (lambda cluster: cluster.leadership("e"), errors.LeadershipLost),
    "partition": (partition, errors.LockLost),
    "nested": (nested, errors.LockLost),
}


@pytest.mark.parametrize(("block", "expected"), BLOCKS.values(), ids=BLOCKS)
async def test_a_lost_block_raises_its_own_error(host, block, expected):
    async with awaited(host) as cluster:
        for _ in range(2):
            with pytest.raises(expected):
                async with block(cluster):
                    await recover_from_failures()
                    end_session(host, cluster)
                    await wait_long()


async def test_sigterm_exits_the_program(host):
    cluster = AsyncPrimitives(NAMESPACE, AsyncCaller(host.open, timeout=5, session_ttl=10, label="test"), signals=True)
    with pytest.raises(SystemExit):
        async with cluster, cluster.lock("x"):
            await recover_from_failures()
            signal.raise_signal(signal.SIGTERM)
            await wait_long()


async def is_swallowed(body, depth=1):
    """Run ``body(cancel)`` in a task, in nested scopes that ``cancel`` cancels from the inside out."""
    scopes = []

    async def enter():
        scopes.append(scope := BlockScope())
        with ExitStack() as stack:
            stack.push(lambda kind, error, trace: scope.end(error))
            if len(scopes) < depth:
                await enter()
            else:
                await recover_from_failures()
                await body(lambda: [one.cancel() for one in reversed(scopes)])

    task = asyncio.create_task(enter())
    await asyncio.wait([task])
    return not task.cancelled() and task.result() is None and scopes[0].was_cut


def soon(*calls):
    for call in calls:
        asyncio.get_running_loop().call_soon(call)


@pytest.mark.parametrize("depth", [1, 3])
async def test_a_cancellation_during_a_backoff_is_the_blocks_own(depth):
    async def body(cancel):
        try:
            raise ExceptionGroup("feeds", [ConnectionError()])
        except* ConnectionError:
            soon(cancel)
            await asyncio.sleep(30)

    assert await is_swallowed(body, depth)


async def test_a_cancellation_whose_cleanup_cancels_a_helper_is_the_blocks_own():
    async def body(cancel):
        helper = asyncio.create_task(wait_long())
        try:
            soon(cancel)
            await wait_long()
        finally:
            helper.cancel()
            await asyncio.gather(helper, return_exceptions=True)

    assert await is_swallowed(body)


@pytest.mark.parametrize("depth", [1, 3])
@pytest.mark.parametrize("order", [1, -1])
async def test_a_cancellation_of_the_task_at_the_same_moment_gets_through(order, depth):
    async def body(cancel):
        soon(*[cancel, asyncio.current_task().cancel][::order])
        await wait_long()

    assert not await is_swallowed(body, depth)


@pytest.mark.parametrize("handled", [None, ConnectionError(), ExceptionGroup("feeds", [ConnectionError()])], ids=repr)
@pytest.mark.parametrize("retries", [False, True])
async def test_a_cancellation_whose_cleanup_is_interrupted_gets_through(handled, retries):
    async def work(cancel):
        try:
            soon(asyncio.current_task().cancel)
            await wait_long()
        finally:
            soon(cancel)
            try:
                if retries:
                    raise OSError
                await asyncio.sleep(30)
            except OSError:
                await asyncio.sleep(30)

    async def fall_back(cancel):
        try:
            raise handled
        except Exception:
            await work(cancel)

    assert not await is_swallowed(work if handled is None else fall_back)


async def test_a_cancellation_that_was_caught_before_an_interrupted_cleanup_gets_through():
    async def body(cancel):
        with suppress(asyncio.CancelledError):
            soon(asyncio.current_task().cancel)
            await wait_long()
        soon(cancel)
        await wait_long()

    async def with_anyio(cancel):
        with suppress(anyio.get_cancelled_exc_class()):
            soon(asyncio.current_task().cancel)
            await wait_long()
        soon(cancel)
        await wait_long()

    assert not await is_swallowed(body) and not await is_swallowed(with_anyio)


async def test_a_cancellation_inside_a_function_of_asyncio_is_the_blocks_own():
    async def body(cancel):
        soon(cancel)
        await asyncio.Semaphore(0).acquire()

    assert await is_swallowed(body)


@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.gather])
async def test_the_cancellation_of_a_block_that_awaits_the_task_gets_through(start):
    outer = BlockScope(spares_cleanup=True)
    swallowed = []

    async def work():
        inner = BlockScope(spares_cleanup=True)
        with ExitStack() as stack:
            stack.push(lambda kind, error, trace: swallowed.append(inner.end(error)))
            soon(outer.cancel, inner.cancel)
            await wait_long()

    with pytest.raises(asyncio.CancelledError) as cancelled:
        await start(work())
    assert outer.end(cancelled.value) and swallowed == [False]


async def test_a_cancellation_of_an_enclosing_scope_gets_through():
    with anyio.CancelScope() as outer:
        scope = BlockScope()
        await recover_from_failures()
        outer.cancel()
        scope.cancel()
        with pytest.raises(asyncio.CancelledError) as cancelled:
            await wait_long()
        assert not scope.end(cancelled.value)
    assert scope.was_cancelled and not scope.was_cut
