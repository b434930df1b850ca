"""Tests ``MemoryCluster`` and its fixture, which run the real cluster on a clock that the test advances."""

from __future__ import annotations

import asyncio
import threading

import pytest

from tauraft import errors
from tauraft.testing import AsyncMemoryCluster, MemoryCluster
from tauraft.testing.pytest_plugin import tauraft_cluster
from tauraft_primitives.locks.messages import Acquire
from tests.async_tests import on_both_backends
from tests.polling import wait_until

__all__ = ["tauraft_cluster"]


def test_a_query_sees_even_a_short_advance(tauraft_cluster: MemoryCluster) -> None:
    tauraft_cluster.kv.put("k", b"v", ttl=10)
    tauraft_cluster.advance(0.05)
    assert [entry.expires_in for entry in tauraft_cluster.kv.items()] == [pytest.approx(9.95, abs=0.002)]


def test_a_key_expires_only_when_advance_reaches_its_ttl(tauraft_cluster: MemoryCluster) -> None:
    tauraft_cluster.kv.put("k", b"v", ttl=30)
    entry = tauraft_cluster.kv.get("k")
    assert entry is not None
    assert entry.value == b"v"
    tauraft_cluster.advance(29)
    assert tauraft_cluster.kv.get("k") is not None
    tauraft_cluster.advance(1)
    assert tauraft_cluster.kv.get("k") is None


@pytest.mark.slow
def test_the_session_survives_an_advance_of_hours(tauraft_cluster: MemoryCluster) -> None:
    with tauraft_cluster.lock("l") as hold:
        tauraft_cluster.advance(7_200)
        hold.check()
        assert hold.remaining() > 0


def test_an_unrenewed_hold_is_lost_when_advance_passes_its_ttl(tauraft_cluster: MemoryCluster) -> None:
    hold = tauraft_cluster.lock("l", ttl=5, renew=False).acquire()
    tauraft_cluster.advance(4)
    hold.check()
    tauraft_cluster.advance(2)
    with pytest.raises(errors.LockLost):
        hold.check()


def test_a_wait_times_out_when_another_thread_advances_the_time(tauraft_cluster: MemoryCluster) -> None:
    ended: list[type[BaseException]] = []
    holder = tauraft_cluster.lock("l", reentrant="thread").acquire()
    began = threading.Event()

    def wait() -> None:
        began.set()
        try:
            tauraft_cluster.lock("l", timeout=60).acquire()
        except errors.WaitTimeout as error:
            ended.append(type(error))

    thread = threading.Thread(target=wait)
    thread.start()
    began.wait()
    while thread.is_alive():
        tauraft_cluster.advance(10)
        thread.join(0.05)
    assert ended == [errors.WaitTimeout]
    holder.release()


def test_timeout_0_fails_at_once_although_the_clock_is_stopped(tauraft_cluster: MemoryCluster) -> None:
    """``timeout=0`` must also work for a raw command, where only the handler can tell that the command has to wait."""
    lock = tauraft_cluster.lock("l", reentrant="thread")
    with lock, pytest.raises(errors.WaitTimeout):
        tauraft_cluster.submit(Acquire("l"), timeout=0)
    assert not lock.info().waiters


@pytest.mark.tauraft(session_ttl=30)
def test_the_tauraft_marker_passes_options_to_the_fixture(tauraft_cluster: MemoryCluster) -> None:
    assert tauraft_cluster.session.ttl == 30


def test_two_memory_clusters_share_no_data() -> None:
    with MemoryCluster() as one, MemoryCluster() as other:
        one.kv.put("k", b"v")
        one.advance(100)
        assert other.kv.get("k") is None


def test_advance_refuses_a_negative_duration_and_a_closed_cluster() -> None:
    with MemoryCluster() as cluster, pytest.raises(ValueError, match="must not be negative"):
        cluster.advance(-1)
    with pytest.raises(errors.AlreadyClosed):
        cluster.advance(1)


@on_both_backends
async def test_advance_expires_locks_and_keys_of_an_async_memory_cluster() -> None:
    async with AsyncMemoryCluster() as cluster:
        await cluster.lock("l", ttl=5, renew=False).acquire()
        await cluster.kv.put("k", b"v", ttl=30)
        cluster.advance(31)
        assert await cluster.kv.get("k") is None
        assert (await cluster.lock("l").acquire(timeout=0)).token


@pytest.mark.backend("asyncio")
async def test_closing_with_hundreds_of_held_locks_does_not_hang() -> None:
    async with AsyncMemoryCluster() as cluster:
        await asyncio.gather(*(cluster.lock(f"lock/{number}").acquire() for number in range(250)))


@pytest.mark.slow
def test_an_item_whose_claim_expires_at_the_end_of_an_advance_reaches_a_waiting_worker():
    """The expiry coincides with a round of keepalives, and the worker must be heard from without any more time."""
    attempts = []

    def work(queue):
        with queue.claim(timeout=60) as job:
            attempts.append(job.attempts)

    with MemoryCluster() as cluster:
        queue = cluster.queue("q")
        queue.put("x")
        queue.claim(visibility=10)
        worker = threading.Thread(target=work, args=(queue,), daemon=True)
        worker.start()
        wait_until(lambda: cluster.sql("SELECT 1 FROM tauraft_queues_waiters").rows, "the worker waits")
        cluster.advance(10)
        worker.join(10)
        assert attempts == [2]
