"""Tests when the holder of a lost lock can ask for it again (SAFETY 105)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import anyio
import pytest

from tauraft import errors
from tauraft.handle import despite_lost_holds
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_primitives.locks.messages import LOCKS, Release
from tests.async_tests import on_both_backends
from tests.facade.facades import awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost

KEPT_TTL_S = 8  # a retry that should have been refused waits for this long


@pytest.fixture
def host():
    return MachineHost(HOLDERS)


@pytest.fixture
def cluster(host):
    with blocking(host) as cluster:
        yield cluster


def expire(hold):
    """Let the hold's local deadline pass, while the cluster keeps the hold."""
    hold._tenure._deadline_ns = 0
    hold._tenure._caller.post_if_open(hold._tenure.reschedule, None)


def is_awaited(host):
    return len(host.replica.machine.state.fsms[LOCKS].watchers) > 0


@contextmanager
def expiring_later(host, cluster, lost):
    """End ``lost`` in the cluster once a retry waits for that. This fails if the retry has freed the lock itself."""

    def end():
        wait_until(lambda: is_awaited(host), "the retry waits")
        cluster.submit(Release(lost.name, lost.token))

    with ThreadPoolExecutor() as pool:
        ended = pool.submit(end)
        yield
        ended.result()


def assert_retry_succeeds(host, cluster, lock, lost):
    with expiring_later(host, cluster, lost), lock as hold:
        assert hold.token > lost.token


def is_locked(cluster):
    with despite_lost_holds():
        return cluster.lock("x").locked()


@pytest.mark.parametrize("options", [{}, {"on_loss": "signal"}, {"reentrant": "thread"}, {"lock_delay": 1}])
@pytest.mark.parametrize("entered", [lambda lock: lock, lambda lock: lock.acquire()], ids=["lock", "hold"])
def test_a_retry_gets_the_lock(host, cluster, entered, options):
    lock = cluster.lock("x", ttl=600, **options)
    with pytest.raises(errors.LockLost), entered(lock) as lost:
        expire(lost)
        assert lost.lost.wait(10) and is_locked(cluster)
    assert_retry_succeeds(host, cluster, lock, lost)


@pytest.mark.slow
@on_both_backends
async def test_a_retry_gets_the_locks_after_a_cancelled_block(host):
    async with awaited(host) as cluster:
        locks = cluster.lock_all(["x", "y"], ttl=2)
        with pytest.raises(errors.LockLost):
            async with locks as lost:
                expire(lost["x"])
                await anyio.sleep(30)
        async with locks as holds:
            assert holds["x"].token > lost["x"].token


def test_a_retry_gets_the_lock_after_a_failed_release(host, cluster):
    lock = cluster.lock("x", ttl=600)
    expire(lost := lock.acquire())
    with pytest.raises(errors.NotHolder):
        lock.release()
    assert_retry_succeeds(host, cluster, lock, lost)


def test_a_retry_asks_again_if_its_session_is_lost_during_the_wait(host, cluster):
    with pytest.raises(errors.LockLost), cluster.lock("x", ttl=600) as lost:
        expire(lost)
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: wait_until(lambda: is_awaited(host), "the retry waits") and end_session(host, cluster))
        assert cluster.lock("x").acquire().token > lost.token


def test_a_lost_lock_is_left_to_expire_if_nobody_retries(cluster):
    with pytest.raises(errors.LockLost), cluster.lock("x", ttl=600) as hold:
        expire(hold)  # a thread that the block has started may still be running
    assert cluster.lock("x").try_acquire() is None and cluster.lock("x").info().token == hold.token


def assert_is_kept(cluster, hold):
    with despite_lost_holds():
        with pytest.raises(errors.Deadlock):
            cluster.lock("x").acquire()
        assert cluster.lock("x").info().token == hold.token


@pytest.mark.parametrize("on_loss", ["cancel", "signal"])
def test_a_retry_succeeds_only_after_the_outermost_block(host, cluster, on_loss):
    lock = cluster.lock("x", ttl=600, reentrant="thread", on_loss=on_loss)
    with suppress(errors.LockLost), lock:
        with suppress(errors.LockLost), lock:
            with suppress(errors.LockLost), lock as hold:
                expire(hold)
            assert_is_kept(cluster, hold)
        assert_is_kept(cluster, hold)
    assert_retry_succeeds(host, cluster, lock, hold)


def test_an_inner_retry_does_not_hide_the_loss_from_an_outer_acquire(cluster):
    lock = cluster.lock("x", ttl=KEPT_TTL_S, reentrant="thread")
    lock.acquire()
    with pytest.raises(errors.LockLost), lock as hold:
        expire(hold)
    assert_is_kept(cluster, hold)


@pytest.mark.slow
def test_a_retry_with_a_timeout_gets_a_reentrant_lock_that_was_acquired_twice(cluster):
    lock = cluster.lock("x", ttl=2, reentrant="thread")
    lock.acquire()
    expire(lost := lock.acquire())
    for _ in range(2):
        with pytest.raises(errors.NotHolder):
            lock.release()
    assert lock.acquire(timeout=30).token > lost.token


def test_a_failed_release_does_not_free_the_lock_of_a_running_block(host, cluster):
    with cluster.lock("x", ttl=KEPT_TTL_S) as hold:
        expire(hold)
        with pytest.raises(errors.NotHolder):
            hold.release()
        assert_is_kept(cluster, hold)
    assert_retry_succeeds(host, cluster, cluster.lock("x"), hold)


def test_a_real_deadlock_is_still_reported_after_a_loss(cluster):
    with pytest.raises(errors.LockLost), cluster.lock("x", ttl=600) as lost:
        expire(lost)
    cluster.submit(Release("x", lost.token))  # stands for its expiry
    with cluster.lock("x") as hold:
        assert_is_kept(cluster, hold)


def test_a_wait_for_a_rival_that_needs_the_lost_lock_keeps_its_timeout(host, cluster):
    def rival():
        with cluster.lock("outer"), cluster.lock("x", timeout=30):
            pass

    with pytest.raises(errors.LockLost), cluster.lock("x", ttl=600) as lost:
        expire(lost)
    with ThreadPoolExecutor() as pool:
        done = pool.submit(rival)
        wait_until(lambda: cluster.lock("x").info().waiters, "the rival waits")
        assert cluster.lock("outer").try_acquire() is None
        with pytest.raises(errors.WaitTimeout, match="lost lock 'x'"):
            cluster.lock("outer").acquire(timeout=0.2)
        assert_retry_succeeds(host, cluster, cluster.lock("outer", timeout=30), lost)
        done.result()


@pytest.mark.slow
def test_a_retry_with_a_timeout_waits_for_a_lost_lock_with_a_delay(cluster):
    lock = cluster.lock("x", ttl=1, lock_delay=0.01)
    with pytest.raises(errors.LockLost), lock as lost:
        expire(lost)
    assert lock.acquire(timeout=30).token > lost.token
