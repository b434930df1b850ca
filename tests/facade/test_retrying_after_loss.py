"""Tests when a lost lock is released, so that its holder can ask for it again (SAFETY 105)."""

from __future__ import annotations

from contextlib import suppress

import anyio
import pytest

from tauraft import errors
from tauraft.handle import despite_lost_holds
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.async_tests import on_both_backends
from tests.facade.facades import awaited, blocking
from tests.service.machine_replica import MachineHost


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


def is_locked(cluster):
    with despite_lost_holds():
        return cluster.lock("x").locked()


@pytest.mark.parametrize("options", [{}, {"on_loss": "signal"}, {"reentrant": "thread"}])
@pytest.mark.parametrize("entered", [lambda lock: lock, lambda lock: lock.acquire()], ids=["lock", "hold"])
def test_a_retry_gets_the_lock(cluster, entered, options):
    lock = cluster.lock("x", ttl=600, **options)
    with pytest.raises(errors.LockLost), entered(lock) as lost:
        expire(lost)
        assert lost.lost.wait(10) and is_locked(cluster)
    with lock as hold:
        assert hold.token > lost.token


@on_both_backends
async def test_a_retry_gets_the_locks_after_a_cancelled_block(host):
    async with awaited(host) as cluster:
        locks = cluster.lock_all(["x", "y"], ttl=600)
        with pytest.raises(errors.LockLost):
            async with locks as lost:
                expire(lost["x"])
                await anyio.sleep(30)
        async with locks as holds:
            assert holds["x"].token > lost["x"].token


def test_a_retry_gets_the_lock_after_a_failed_release(cluster):
    lock = cluster.lock("x", ttl=600)
    expire(lost := lock.acquire())
    with pytest.raises(errors.NotHolder):
        lock.release()
    assert lock.acquire().token > lost.token


@pytest.mark.parametrize("on_loss", ["cancel", "signal"])
def test_only_the_outermost_block_releases_a_lost_lock(cluster, on_loss):
    lock = cluster.lock("x", ttl=600, reentrant="thread", on_loss=on_loss)
    with suppress(errors.LockLost), lock:
        with suppress(errors.LockLost), lock:
            with suppress(errors.LockLost), lock as hold:
                expire(hold)
            assert is_locked(cluster)
        assert is_locked(cluster)
    assert not is_locked(cluster)


def test_an_acquire_outside_the_block_keeps_a_lost_lock_until_its_release(cluster):
    lock = cluster.lock("x", ttl=600, reentrant="thread")
    hold = lock.acquire()
    with pytest.raises(errors.LockLost), lock:
        expire(hold)
    assert is_locked(cluster)
    with pytest.raises(errors.NotHolder):
        hold.release()
    assert not is_locked(cluster)


def test_a_failed_release_does_not_free_the_lock_of_a_running_block(cluster):
    with cluster.lock("x", ttl=600) as hold:
        expire(hold)
        with pytest.raises(errors.NotHolder):
            hold.release()
        assert is_locked(cluster)
    assert not is_locked(cluster)


@pytest.mark.parametrize("options", [{"lock_delay": 1}, {"renew": False}])
def test_a_lock_with_a_delay_or_without_renewals_is_left_to_expire(cluster, options):
    with pytest.raises(errors.LockLost), cluster.lock("x", ttl=600, **options) as hold:
        expire(hold)
    assert cluster.lock("x").info().token == hold.token


@pytest.mark.slow
def test_a_retry_with_a_timeout_waits_for_a_lost_lock_with_a_delay(cluster):
    lock = cluster.lock("x", ttl=1, lock_delay=0.01)
    with pytest.raises(errors.LockLost), lock as lost:
        expire(lost)
    assert lock.acquire(timeout=30).token > lost.token
