"""Tests what a ``with`` block may still send after it has lost its hold (SAFETY 81)."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from unittest.mock import Mock
from weakref import WeakSet

import anyio
import pytest

from tauraft import errors
from tauraft.commands import Ack, Put
from tauraft.engine import running_blocks
from tauraft.handle import LossGuard, despite_lost_holds
from tauraft.testing import SimulatedCluster
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_primitives.locks.handle import MAX_REMEMBERED
from tests.async_tests import on_both_backends
from tests.facade.concurrency import InThread
from tests.facade.facades import awaited, blocking, end_session
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host():
    return MachineHost(HOLDERS)


@pytest.fixture
def cluster(host):
    with blocking(host) as cluster:
        yield cluster


def claim(cluster):
    cluster.queue("q").put(b"", id="item")
    return cluster.queue("q").claim()


@contextmanager
def partition(cluster):
    with cluster.partitioner("p", 1) as worker, worker.next() as held:
        yield held


@contextmanager
def several(cluster):
    with cluster.lock_all(["w", "x"]) as holds:
        yield holds["x"]


def break_lock(host, cluster):
    InThread(lambda: cluster.lock("x").break_("test")).value()


def assert_is_refused(cluster, hold):
    with pytest.raises((errors.LockLost, errors.StaleClaim)) as checked:
        hold.check()
    for send in (cluster.submit, cluster.submit_soon, cluster.transaction):
        with pytest.raises(checked.type, match=r"Exit the block.*despite_lost_holds") as refused:
            send(Put("k", b""))
        assert vars(refused.value) == {**vars(checked.value), "is_local_refusal": True}
    assert not checked.value.is_local_refusal


CASES = {
    "expired lock": (lambda c: c.lock("x", ttl=1, renew=False), lambda host, cluster: None),
    "broken lock": (lambda c: c.lock("x"), break_lock),
    "broken hold": (lambda c: c.lock("x").acquire(), break_lock),
    "one of several locks": (several, break_lock),
    "permit": (lambda c: c.semaphore("s", 1), end_session),
    "leadership": (lambda c: c.leadership("e"), end_session),
    "lease": (lambda c: c.lease(60), end_session),
    "claim": (claim, end_session),
    "partition": (partition, end_session),
}


@pytest.mark.parametrize("case", CASES)
def test_a_lost_block_sends_nothing(host, cluster, case):
    enter, lose = CASES[case]
    checked = []
    with pytest.raises((errors.LockLost, errors.StaleClaim)), enter(cluster) as hold:
        lose(host, cluster)
        assert hold.lost.wait(5)
        assert_is_refused(cluster, hold)
        checked.append(hold)
    assert checked and cluster.kv.get("k") is None


def test_the_outer_block_of_a_reentrant_lock_stays_lost(host, cluster):
    lock = cluster.lock("x", reentrant="thread")
    with lock as hold:
        with pytest.raises(errors.LockLost), lock:
            break_lock(host, cluster)
        assert_is_refused(cluster, hold)
    assert cluster.kv.get("k") is None


@on_both_backends
async def test_the_cleanup_and_the_tasks_of_an_async_block_are_refused(host):
    refused = []

    async def write():
        with pytest.raises(errors.LockLost) as raised:
            await cluster.kv.put("k", b"")
        refused.append(raised)

    async with awaited(host) as cluster:
        with pytest.raises(errors.LockLost):
            async with cluster.lock("x"):
                try:
                    end_session(host, cluster)
                    await anyio.sleep(5)
                finally:
                    with anyio.CancelScope(shield=True):
                        async with anyio.create_task_group() as tasks:
                            tasks.start_soon(write)
                            await write()
        assert len(refused) == 2 and await cluster.kv.get("k") is None


def test_a_lost_block_releases_its_other_holds(host, cluster):
    with pytest.raises(errors.LockLost, match=r"before you repeat the work$"), cluster.lock("x"):
        other = cluster.lock("z").acquire()
        with cluster.lock("y"), cluster.lease(60) as lease, partition(cluster), claim(cluster):
            break_lock(host, cluster)
        other.release()
    assert not cluster.lock("y").locked() and not cluster.lock("z").locked()
    assert lease.info() is None and cluster.queue("q").len() == 0
    assert not cluster.partitioner("p", 1).info().workers


def test_a_block_can_go_on_deliberately(host, cluster):
    signalling = cluster.lock("x", on_loss="signal")
    for key, enter in (("a", lambda: signalling), ("b", signalling.acquire)):
        with pytest.raises(errors.LockLost), enter():
            break_lock(host, cluster)
            cluster.kv.put(key, b"")
    with pytest.raises(errors.LockLost), cluster.lock("x") as hold:
        break_lock(host, cluster)
        with despite_lost_holds():
            cluster.kv.put("c", b"")
        assert_is_refused(cluster, hold)
    assert all(cluster.kv.get(key) for key in "abc")


def test_a_block_that_has_released_its_hold_is_not_lost(host, cluster):
    with cluster.lock("x") as hold:
        hold.release()
        lost = cluster.session.lost
        end_session(host, cluster)
        assert lost.wait(5)
        assert cluster.kv.put("k", b"")


def test_a_block_can_save_its_work_during_a_handover_until_its_session_ends(host, cluster):
    with pytest.raises(errors.LeadershipLost), cluster.leadership("e") as term:
        InThread(term.resign).value()
        assert term.lost.wait(5)
        cluster.kv.put("saved", b"")
        lost = cluster.session.lost
        end_session(host, cluster)
        assert lost.wait(5)
        assert_is_refused(cluster, term)
    assert cluster.kv.get("saved")


def test_a_reassigned_partition_can_save_its_work(host, cluster):
    with (
        blocking(host) as other,
        cluster.partitioner("p", 2) as worker,
        worker.next() as one,
        worker.next() as two,
        other.partitioner("p", 2),
    ):
        assert two.lost.wait(5) or one.lost.is_set()
        cluster.kv.put("saved", b"")
    assert cluster.kv.get("saved")


def test_an_interrupted_claim_can_still_finish_in_a_transaction(cluster):
    with claim(cluster) as job:
        cluster.queue("q").cancel("item", interrupt=True)
        with suppress(errors.StaleClaim):
            job.extend(30)
        assert_is_refused(cluster, job)
        cluster.transaction(Put("result", b""), Ack(job.token))
    assert cluster.kv.get("result")


def test_a_block_is_lost_when_its_partitioner_leaves(cluster):
    with ExitStack() as joined, joined.enter_context(cluster.partitioner("p", 1)).next() as held:
        joined.close()
        assert_is_refused(cluster, held)


def test_a_block_is_lost_when_its_acknowledgement_is_refused(cluster):
    with claim(cluster) as job:
        cluster.queue("q").delete()
        with pytest.raises(errors.StaleClaim):
            job.ack()
        assert_is_refused(cluster, job)


def test_calls_work_again_if_the_exit_of_a_lost_block_is_interrupted(host, cluster, monkeypatch):
    monkeypatch.setattr(LossGuard, "__exit__", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt), cluster.lock("x") as hold:
        break_lock(host, cluster)
    assert hold.lost.is_set() and cluster.kv.put("k", b"")


@pytest.mark.timeout(30)
def test_a_partitioner_does_not_retry_a_refused_call(host, cluster):
    with cluster.partitioner("p", 1) as worker, suppress(errors.StaleClaim), claim(cluster) as job:
        end_session(host, cluster)
        assert job.lost.wait(5)
        with pytest.raises(errors.StaleClaim):
            worker.next()


def test_a_block_stays_lost_when_its_cluster_object_is_started_again(host, cluster):
    with blocking(host) as restarted:
        with suppress(errors.LockLost), restarted.lock("x") as hold:
            restarted.close()
            restarted.start(timeout=5)
            assert_is_refused(restarted, hold)
        assert restarted.kv.put("k", b"")


@pytest.mark.parametrize("shares_handle", [False, True])
def test_expired_locks_do_not_stay_in_memory(shares_handle):
    with SimulatedCluster(replicas=1) as simulated:
        make = partial(simulated.client().lock, "x", ttl=1, renew=False)
        shared, tenures = make(), WeakSet()
        for _ in range(MAX_REMEMBERED + 2):
            tenures.add((shared if shares_handle else make()).acquire()._tenure)
            simulated.advance(1.1)
        assert len(tenures) == (MAX_REMEMBERED if shares_handle else 0)


def test_a_block_that_outlasts_despite_lost_holds_is_refused_after_its_loss(host, cluster):
    with suppress(errors.LockLost), cluster.lock("outer"), ExitStack() as stack:
        with despite_lost_holds():
            hold = stack.enter_context(cluster.lock("x"))
        break_lock(host, cluster)
        assert_is_refused(cluster, hold)


@asynccontextmanager
async def async_claim(cluster):
    await cluster.queue("q").put(b"")
    async with cluster.queue("q").claim() as job:
        yield job


async def lose_session(host, cluster, hold):
    end_session(host, cluster)


async def resign(host, cluster, term):
    await Context().run(asyncio.create_task, term.resign())


ASYNC_CASES = {
    "lock": (lambda c: c.lock("x"), lose_session),
    "leadership": (lambda c: c.leadership("e"), lose_session),
    "claim": (async_claim, lose_session),
    "handover": (lambda c: c.leadership("e"), resign),
}


@pytest.mark.parametrize("case", ASYNC_CASES)
@pytest.mark.backend("asyncio")
async def test_the_tasks_of_a_lost_block_stay_refused_after_its_end(host, case):
    enter, lose = ASYNC_CASES[case]
    has_ended = asyncio.Event()

    async def write():
        await has_ended.wait()
        with pytest.raises((errors.LockLost, errors.StaleClaim), match="This task was started in the block"):
            await asyncio.gather(cluster.kv.put("orphan", b""))
        with despite_lost_holds():
            await cluster.kv.put("deliberate", b"")

    async with awaited(host) as cluster:
        with pytest.raises((errors.LockLost, errors.StaleClaim)):
            async with enter(cluster) as hold:
                orphan = asyncio.create_task(write())
                await lose(host, cluster, hold)
                await hold.lost.wait(5)
        has_ended.set()
        await orphan
        await asyncio.gather(cluster.kv.put("later task", b""))
        assert list(await cluster.kv.keys()) == ["deliberate", "later task"]


def test_a_task_of_an_expired_lock_cannot_overwrite_the_next_holders_value():
    with SimulatedCluster(replicas=1) as simulated:
        old, new = simulated.client(), simulated.client()
        with pytest.raises(errors.LockLost), old.lock("x", ttl=1, renew=False):
            task = copy_context()
            simulated.advance(2)
        with new.lock("x"):
            new.kv.put("k", b"new")
            with pytest.raises(errors.LockLost):
                task.run(old.kv.put, "k", b"old")
            assert old.kv.get("k").value == b"new"


def test_the_tasks_of_a_block_that_kept_its_hold_are_free_after_its_end(host, cluster):
    with cluster.lock("x"):
        task = copy_context()
    assert task.run(cluster.kv.put, "k", b"")


def test_a_lost_block_that_ends_in_another_context_frees_the_context_that_began_it(host, cluster):
    stack = ExitStack()
    stack.enter_context(cluster.lock("x"))
    break_lock(host, cluster)
    with pytest.raises(errors.LockLost):
        copy_context().run(stack.close)
    assert cluster.kv.put("k", b"")


@contextmanager
def stacked(cluster):
    with ExitStack() as stack:
        yield stack.enter_context(cluster.lock("x"))


@pytest.mark.parametrize("enter", [lambda c: c.lock("x"), stacked], ids=["directly", "through wrappers"])
def test_a_generator_is_refused_in_whichever_context_it_is_resumed(host, cluster, enter):
    def dependency():
        with enter(cluster) as hold:
            yield hold
            with despite_lost_holds():
                cluster.kv.put("deliberate", b"")
            assert_is_refused(cluster, hold)
            yield hold

    with closing(dependency()) as steps:
        hold = Context().run(next, steps)
        break_lock(host, cluster)
        assert hold.lost.wait(5) and cluster.kv.put("bystander", b"")
        Context().run(next, steps)
    assert list(cluster.kv.keys()) == ["bystander", "deliberate"]
    assert all(
        block.tenure is not hold._tenure for blocks in running_blocks._in_generators.values() for block in blocks
    )


@on_both_backends
async def test_an_async_generator_is_refused_in_another_task(host):
    async def stream():
        await cluster.queue("q").put(b"")
        async with cluster.queue("q").claim() as job:
            yield job
            await cluster.kv.put("k", b"")

    async with awaited(host) as cluster:
        steps, lost = stream(), cluster.session.lost
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(advance, steps)
        end_session(host, cluster)
        assert await lost.wait(5)
        with pytest.raises(errors.StaleClaim):
            await anext(steps)
        assert await cluster.kv.get("k") is None


async def advance(steps):
    await anext(steps)
