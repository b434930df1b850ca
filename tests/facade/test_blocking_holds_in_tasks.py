"""Tests blocking handles whose callers are tasks that share a thread (SAFETY 81)."""

from __future__ import annotations

import asyncio
import contextvars
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import anyio
import pytest
from anyio.lowlevel import checkpoint
from asgiref.sync import sync_to_async

from tauraft import errors, holds
from tauraft.fsm.holds import QueuePosition
from tauraft.holds import acquisitions, blocking
from tauraft.testing import MemoryCluster
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.async_tests import on_both_backends
from tests.facade import facades
from tests.server.service.machine_replica import MachineHost

either_loop = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def lock(cluster):
    return cluster.lock("x", reentrant="task", timeout=0)


def enters(block) -> bool:
    with suppress(errors.WaitTimeout), block:
        return True
    return False


async def call(function, *args):
    return function(*args)


async def in_new_task(function, *args):
    results = []

    async def run():
        results.append(function(*args))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
    return results[0]


@either_loop
@pytest.mark.parametrize("seed", range(3))
def test_a_hold_admits_exactly_its_task_and_the_tasks_started_under_it(cluster, backend, seed):
    """Each task passes the tokens that it may share to its children. The seed also decides which task runs next."""
    choices = random.Random(seed)
    inside = {"x": [], "y": []}
    turns, seen = [], set()

    async def act(tasks, turn, inherited):
        tokens, blocks = set(inherited), []
        while True:
            has_acted = await turn.receive()
            name, step = choices.choice("xy"), choices.random()
            if step < 0.15 and blocks and len(turns) < 8:
                start(tasks, tokens)
            elif step < 0.7:
                if blocks:
                    blocks.pop().close()
            else:
                held, block = inside[name][:1], ExitStack()
                try:
                    hold = block.enter_context(cluster.lock(name, reentrant="task", timeout=0))
                except errors.WaitTimeout:
                    assert held
                    assert held[0] not in tokens, "a task was kept out of its own hold"
                    seen.add("refused")
                else:
                    assert tokens.issuperset(held), "two unrelated tasks are inside the lock"
                    seen.add("inherited" if hold.token in inherited else "again" if held else "first")
                    tokens.add(hold.token)
                    inside[name].append(hold.token)
                    block.callback(inside[name].pop)
                    blocks.append(cleanup.enter_context(block))
            has_acted.set()

    def start(tasks, tokens):
        send, receive = map(cleanup.enter_context, anyio.create_memory_object_stream())
        turns.append(send)
        tasks.start_soon(act, tasks, receive, frozenset(tokens))

    async def main():
        async with anyio.create_task_group() as tasks:
            start(tasks, ())
            start(tasks, ())
            for _ in range(300):
                await choices.choice(turns).send(has_acted := anyio.Event())
                await has_acted.wait()
            tasks.cancel_scope.cancel()

    with ExitStack() as cleanup:
        anyio.run(main, backend=backend)
    assert seen == {"first", "again", "inherited", "refused"}


@on_both_backends
@pytest.mark.parametrize(
    "make",
    [
        lambda cluster: cluster.lock("x", timeout=0),
        lambda cluster: cluster.lock("x", timeout=0, reentrant="task"),
        lambda cluster: cluster.lock_all(["x"], timeout=0),
        lambda cluster: cluster.semaphore("x", 1),
        lambda cluster: cluster.rwlock("x").write,
    ],
)
async def test_a_hold_excludes_other_tasks_even_after_its_task_has_ended(cluster, make):
    handle = make(cluster)
    await in_new_task(handle.acquire)
    with pytest.raises(errors.WaitTimeout):
        handle.acquire(timeout=0)


@on_both_backends
@pytest.mark.parametrize("reentrant", ["thread", "session"])
async def test_the_wider_kinds_of_reentry_admit_every_task(cluster, reentrant):
    lock = cluster.lock("x", reentrant=reentrant, timeout=0)
    await in_new_task(lock.acquire)
    assert enters(lock)


@either_loop
def test_a_block_around_an_event_loop_admits_its_tasks_whatever_their_context(lock, backend):
    with lock:
        assert contextvars.Context().run(anyio.run, call, enters, lock, backend=backend)


@either_loop
def test_a_hold_from_a_finished_event_loop_belongs_to_the_thread(lock, backend):
    anyio.run(call, lock.acquire, backend=backend)
    assert enters(lock)
    assert anyio.run(call, enters, lock, backend=backend)


def test_a_task_in_a_paused_event_loop_excludes_its_thread(lock):
    async def stay_inside():
        with lock:
            await asyncio.Event().wait()

    with asyncio.Runner() as runner:
        task = runner.get_loop().create_task(stay_inside())
        runner.run(checkpoint())
        assert not task.done()
        assert not enters(lock)


def test_a_fixture_may_enter_and_exit_in_other_tasks_than_its_test(lock):
    with asyncio.Runner() as runner, ExitStack() as fixture:
        runner.run(call(fixture.enter_context, lock))
        assert runner.run(call(enters, lock))
        runner.run(call(fixture.close), context=contextvars.Context())
        assert not lock.locked()


@on_both_backends
async def test_a_task_enters_again_in_another_context(lock):
    with lock:
        assert contextvars.Context().run(enters, lock)


@on_both_backends
async def test_another_task_may_release_through_another_handle(cluster, lock):
    await in_new_task(lock.acquire)
    cluster.lock("x", reentrant="task").release()
    assert not lock.locked()


def test_a_block_admits_the_code_that_it_calls_in_another_context(cluster, lock):
    with lock:
        assert contextvars.Context().run(enters, cluster.lock("x", reentrant="task", timeout=0))


def test_a_generator_that_is_resumed_in_new_contexts_enters_only_its_own_hold(lock):
    def stream():
        with lock:
            while True:
                yield enters(lock)

    with closing(stream()) as first, closing(stream()) as second:
        assert contextvars.Context().run(next, first)
        assert contextvars.Context().run(next, first)
        assert not enters(lock)
        lock.break_("test")
        assert contextvars.Context().run(next, second)
        assert not contextvars.Context().run(next, first)


def test_a_copied_context_does_not_admit_another_thread(lock):
    with lock, ThreadPoolExecutor(1) as pool:
        assert not pool.submit(contextvars.copy_context().run, enters, lock).result()


def test_a_hold_of_one_cluster_is_not_taken_for_that_of_another(lock):
    with MemoryCluster() as other, lock as hold, other.lock("x", reentrant="task") as second:
        assert second is not hold


def test_two_tasks_do_not_share_a_lock_through_a_worker_thread(lock):
    async def main(pool):
        def in_worker(function, *args):
            return sync_to_async(function, thread_sensitive=False, executor=pool)(*args)

        earlier = contextvars.copy_context()
        await in_worker(lock.acquire)
        assert await in_worker(enters, lock)
        assert not await asyncio.create_task(in_worker(enters, lock), context=earlier)

    with ThreadPoolExecutor(1) as pool:
        asyncio.run(main(pool))


def test_a_later_hold_of_the_thread_does_not_hide_a_loss(lock):
    other = contextvars.copy_context()
    lock.acquire()
    lock.break_("test")
    assert other.run(enters, lock)
    with pytest.raises(errors.LockLost):
        lock.acquire()


@on_both_backends
async def test_a_late_release_leaves_the_hold_of_another_task_alone(cluster):
    lock = cluster.lock("x")
    lock.acquire()
    lock.break_("test")
    successor = await in_new_task(lock.acquire)
    with pytest.raises(errors.NotHolder):
        lock.release()
    successor.verify()


@on_both_backends
async def test_an_exit_stack_releases_the_permit_of_its_own_task(cluster):
    pool = cluster.semaphore("x", 2)
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(pool)
        permit = await in_new_task(second.enter_context, pool)
        first.close()
        permit.verify()


def test_a_context_forgets_its_released_holds(cluster):
    def lock_many_names():
        for number in range(50):
            assert enters(cluster.lock(str(number), reentrant="task"))
        return len(acquisitions._shared.get())

    assert contextvars.Context().run(lock_many_names) < 10


# ---- what a caller that waits for itself is told ----


@on_both_backends
@pytest.mark.parametrize(
    ("make", "timeout", "error"),
    [
        (lambda cluster: cluster.lock("x"), None, errors.Deadlock),
        (lambda cluster: cluster.lock("x", reentrant="task"), 0.01, errors.WaitTimeout),
        (lambda cluster: cluster.semaphore("x", 1), 0.01, errors.WaitTimeout),
        (lambda cluster: cluster.rwlock("x").write, None, errors.Deadlock),
    ],
)
async def test_a_failed_wait_in_an_event_loop_names_the_async_cluster(make, timeout, error):
    with facades.blocking(MachineHost(HOLDERS)) as cluster:  # the clock of a MemoryCluster stands still
        await in_new_task(make(cluster).acquire)
        with pytest.raises(error, match=r"event loop.*AsyncCluster"):
            make(cluster).acquire(timeout)


@on_both_backends
async def test_the_log_line_of_a_long_wait_names_the_event_loop_only_if_the_wait_blocks_it():
    position = QueuePosition(holder=None, since=None, reason=None, ahead=0)
    assert "AsyncCluster" in blocking.reminder_of("lock 'x'", None).tell(position)
    assert "AsyncCluster" not in holds.reminder_of("lock 'x'", None).tell(position)


def test_a_nested_lock_says_that_its_caller_already_holds_it(cluster):
    with cluster.lock("x"), pytest.raises(errors.Deadlock, match=r"already holds.*reentrant=") as raised:
        cluster.lock("x").acquire()
    assert len(raised.value.__notes__) == 1
