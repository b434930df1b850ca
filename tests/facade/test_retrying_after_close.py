"""Tests that a loop which retries a waiting call on a stopped cluster object neither spins nor blocks its event loop."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from functools import partial

import anyio
import pytest

from tauraft import errors
from tauraft.engine import refusals
from tauraft.engine.refusals import IMMEDIATE_REFUSALS
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.async_tests import on_both_backends
from tests.facade.concurrency import InThread
from tests.facade.facades import awaited, blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


def entering(block):
    return (getattr(block, "__aenter__", None) if type(block).__name__.startswith("Async") else block.__enter__)()


WAITS = {
    "claim": lambda cluster: cluster.queue("q").claim(timeout=None),
    "claim without a timeout": lambda cluster: cluster.queue("q").claim(),
    "claim_many": lambda cluster: cluster.queue("q").claim_many(2),
    "lock": lambda cluster: entering(cluster.lock("x")),
    "try_acquire": lambda cluster: cluster.lock("x").try_acquire(),
    "lock_all": lambda cluster: cluster.lock_all(["x", "y"]).acquire(),
    "rwlock": lambda cluster: cluster.rwlock("x").read.acquire(),
    "semaphore": lambda cluster: cluster.semaphore("x", 1).acquire(),
    "leadership": lambda cluster: entering(cluster.leadership("x")),
    "campaign": lambda cluster: cluster.election("x").campaign(),
    "Raft leadership": lambda cluster: entering(cluster.raft_leadership()),
    "gate": lambda cluster: cluster.gate("x").wait(),
    "latch": lambda cluster: cluster.latch("x", 1).wait(),
    "barrier": lambda cluster: cluster.cyclic_barrier("x", 2).wait(),
    "double barrier": lambda cluster: cluster.double_barrier("x", 2).enter(),
    "group": lambda cluster: cluster.group("x").join(),
    "once": lambda cluster: cluster.once("x").run(print),
    "partitioner": lambda cluster: entering(cluster.partitioner("x", 2)),
    "rate limit": lambda cluster: cluster.rate_limit("x", 1, 1).acquire(),
    "watch": lambda cluster: entering(cluster.kv.watch("x")),
}
each_wait = pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)


@pytest.fixture
def host():
    return MachineHost(HOLDERS)


@pytest.fixture
def pauses(monkeypatch):
    """Record the pauses of sync calls, instead of sleeping."""
    found = []
    monkeypatch.setattr(refusals, "Tasks", lambda: type("Recorder", (), {"pause": staticmethod(found.append)}))
    return found


def retry(call, times):
    for _ in range(times):
        with pytest.raises(errors.Shutdown):
            call()


@each_wait
@on_both_backends
async def test_other_tasks_run_beside_a_loop_that_retries_after_the_close(host, wait, monkeypatch):
    monkeypatch.setattr(refusals, "PAUSE_S", 600)
    async with awaited(host) as cluster:
        pass
    refused = 0
    with anyio.move_on_after(0.01) as scope:
        while refused < 1_000:
            with suppress(errors.AlreadyClosed):
                await wait(cluster)
            refused += 1
    assert scope.cancelled_caught and refused <= IMMEDIATE_REFUSALS


@each_wait
def test_a_thread_pauses_only_after_many_refusals(host, pauses, wait):
    with blocking(host) as cluster:
        pass
    retry(partial(wait, cluster), IMMEDIATE_REFUSALS)
    assert pauses == []
    retry(partial(wait, cluster), 3)
    assert pauses == [refusals.PAUSE_S] * 3


def test_a_call_that_never_waits_does_not_pause(host, pauses):
    with blocking(host) as cluster:
        pass
    retry(lambda: cluster.kv.get("k"), 100)
    assert pauses == []


def test_a_loop_pauses_before_the_start(host, pauses):
    retry(blocking(host).queue("q").claim, IMMEDIATE_REFUSALS + 1)
    assert len(pauses) == 1


def test_a_loop_pauses_after_a_failure(host, pauses):
    with blocking(host) as cluster:
        cluster._caller.engine.post(lambda _: cluster._caller.lifecycle.stop_serving(), None)
        wait_until(lambda: cluster._caller.lifecycle.has_ended)
        cluster._caller.lifecycle.failure = OSError("the disk has failed")
        retry(cluster.queue("q").claim, IMMEDIATE_REFUSALS + 1)
    assert len(pauses) == 1


def test_a_loop_pauses_while_the_close_waits_for_other_work(host, pauses):
    with blocking(host) as cluster:
        work = InThread(cluster.begin_work).value()
        closing = InThread(lambda: cluster.close(60))
        wait_until(lambda: cluster._caller._takes_no_work)
        retry(lambda: cluster.queue("q").claim(timeout=None), IMMEDIATE_REFUSALS + 3)
        assert len(pauses) == 3 and cluster._caller.lifecycle.is_running
        work.ended()
        closing.value()


def test_a_loop_over_an_ended_watch_pauses(host, pauses):
    with ExitStack() as stack:
        with blocking(host) as cluster:
            watch = stack.enter_context(cluster.kv.watch("k"))
        retry(watch.next, IMMEDIATE_REFUSALS + 1)
    assert len(pauses) == 1


def test_the_workers_that_a_close_wakes_do_not_pause(host, pauses):
    with blocking(host) as cluster:
        queue = cluster.queue("q")
        count = 2 * IMMEDIATE_REFUSALS
        workers = [InThread(partial(retry, partial(queue.claim, timeout=None), 1)) for _ in range(count)]
        wait_until(lambda: len(cluster._caller._takers) == count)
    for worker in workers:
        worker.value()
    assert pauses == []
