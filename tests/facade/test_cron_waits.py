"""Tests that a cron run that is told to stop leaves tauraft's own waits (SAFETY 81)."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from contextlib import suppress

import anyio
import pytest

from tauraft import errors
from tauraft.testing import MemoryCluster
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_plugins.kv.fsm import KeyValue
from tests.async_tests import on_both_backends
from tests.facade.facades import awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.slow


@pytest.fixture
def host():
    return MachineHost(list(dict.fromkeys([*HOLDERS, Cron, KeyValue])))


def start_job(cluster, function, **options) -> Future:
    """Run ``function`` once as a job, and return a future for its outcome."""
    outcome = Future()

    @cluster.cron("@yearly", name="job", run_now=True, delivery="at_most_once", **options)
    def job(tick):
        try:
            outcome.set_result(function(tick))
        except Exception as error:
            outcome.set_exception(error)

    return outcome


def watch(cluster):
    with cluster.kv.watch("k") as events:
        events.next()


WAITS = {
    "lock": lambda cluster: cluster.lock("x").acquire(),
    "queue": lambda cluster: cluster.queue("q").claim(timeout=None),
    "latch": lambda cluster: cluster.latch("l", 1).wait(),
    "barrier": lambda cluster: cluster.cyclic_barrier("b", 2).wait(),
    "watch": watch,
    "raft leadership": lambda cluster: cluster.raft_standing().changed.wait_blocking(None),
}


@pytest.mark.parametrize("wait", WAITS)
def test_a_timeout_ends_each_kind_of_wait(wait):
    began = threading.Event()
    with MemoryCluster() as cluster, cluster.lock("x"):
        outcome = start_job(cluster, lambda tick: began.set() or WAITS[wait](cluster), timeout=5)
        assert began.wait(30)
        cluster.advance(6)
        assert isinstance(outcome.exception(30), errors.LockLost)
        assert not cluster.lock("x").info().waiters


STOPS = {
    "cancel": lambda host, cluster: cluster.schedules.cancel("job"),
    "close": lambda host, cluster: cluster.close(0),
    "lost session": end_session,
}


@pytest.mark.parametrize("stop", STOPS)
def test_each_kind_of_stop_ends_a_wait_on_another_cluster_object(host, stop):
    with blocking(host) as cluster, blocking(host) as other:
        with other.lock("x"):
            outcome = start_job(cluster, lambda tick: other.lock("x").acquire())
            wait_until(lambda: other.lock("x").info().waiters)
            STOPS[stop](host, cluster)
            assert isinstance(outcome.exception(30), errors.LockLost)
        assert not other.lock("x").locked()


def test_a_stopped_run_begins_no_wait_on_another_cluster_object(host):
    began = threading.Event()
    with blocking(host) as cluster, blocking(host) as other:
        outcome = start_job(cluster, lambda tick: (began.set(), tick.lost.wait(), other.lock("free").acquire()))
        assert began.wait(30)
        cluster.schedules.cancel("job")
        assert "Nothing was sent" in str(outcome.exception(30))


@pytest.mark.parametrize("stop", STOPS)
def test_a_stopped_run_can_still_write_through_another_cluster_object(host, stop):
    began = threading.Event()
    with blocking(host) as cluster, blocking(host) as other:
        outcome = start_job(cluster, lambda tick: (began.set(), tick.lost.wait(), other.kv.put("progress", b"7")))
        assert began.wait(30)
        STOPS[stop](host, cluster)
        assert outcome.exception(30) is None and other.kv.get("progress").value == b"7"


@on_both_backends
@pytest.mark.parametrize("stop", ["cancel", "close"])
async def test_the_thread_of_an_async_cluster_stays_stopped_after_its_task_has_ended(host, stop):
    is_closed = threading.Event()

    def job(tick):
        with suppress(errors.LockLost):
            other.lock("x").acquire()
        is_closed.wait(30)
        other.lock("free").acquire()

    with blocking(host) as other, other.lock("x"):
        async with awaited(host) as cluster:
            outcome = start_job(cluster, job)
            await anyio.to_thread.run_sync(wait_until, lambda: other.lock("x").info().waiters)
            await (cluster.schedules.cancel("job") if stop == "cancel" else cluster.close(0))
        is_closed.set()
        assert isinstance(outcome.exception(30), errors.LockLost)
