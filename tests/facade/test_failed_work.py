"""Tests that the variables of a user's failed function are freed without the garbage collector."""

from __future__ import annotations

import gc
import logging
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest

import tauraft
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.queues.fsm import Queues
from tests.async_tests import on_both_backends
from tests.facade.facades import awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost

TIMEOUT_S = 20


class Work:
    """Functions that fail in different ways, each with a local variable whose release sets ``freed``."""

    def __init__(self):
        self.freed = threading.Event()

    def load(self):
        export = {"a large export"}
        weakref.finalize(export, self.freed.set)
        return export

    def raises(self, argument):
        _export = self.load()
        raise ConnectionError("the upload failed")

    def exits(self, argument):
        _export = self.load()
        sys.exit(1)

    def returns_future(self, argument):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(self.raises, argument)

    async def coroutine(self, argument):
        self.raises(argument)


@pytest.fixture
def work():
    logging.disable()  # pytest keeps each log record, and with it the traceback
    gc.disable()
    yield Work()
    gc.enable()
    logging.disable(logging.NOTSET)


@pytest.fixture
def host():
    return MachineHost([Cron, Locks, Queues])


async def is_set_soon(event):
    # Waiting in a worker thread could reuse the job's thread, and so free what that thread has kept.
    with anyio.move_on_after(TIMEOUT_S):
        while not event.is_set():
            await anyio.sleep(0.005)
    return event.is_set()


@pytest.mark.parametrize("way", ["raises", "exits", "returns_future"])
def test_a_failed_job_frees_its_variables(host, work, way):
    with blocking(host) as cluster:
        cluster.cron("@yearly", name="job", run_now=True)(getattr(work, way))
        assert work.freed.wait(TIMEOUT_S)


@on_both_backends
@pytest.mark.parametrize("way", ["raises", "exits", "returns_future", "coroutine"])
async def test_a_failed_job_of_an_async_cluster_frees_its_variables(host, work, way):
    async with awaited(host) as cluster:
        cluster.cron("@yearly", name="job", run_now=True)(getattr(work, way))
        assert await is_set_soon(work.freed)


@on_both_backends
async def test_a_failed_callback_frees_its_variables(host, work):
    async with awaited(host) as cluster:
        cluster.cron("@yearly", name="job", run_now=True, on_failure=work.raises)(lambda tick: 1 / 0)
        assert await is_set_soon(work.freed)


@on_both_backends
@pytest.mark.parametrize("cause", ["cancellation", "lost session"])
async def test_a_thread_that_fails_after_its_run_was_lost_frees_its_variables(host, work, monkeypatch, cause):
    started, abandoned = threading.Event(), threading.Event()
    monkeypatch.setattr("tauraft_primitives.cron.failure_log.FailureLog.failed", lambda *has_stopped: abandoned.set())

    def job(tick):
        started.set()
        assert tick.lost.wait(TIMEOUT_S)
        if cause == "lost session":  # otherwise the runner waits for this thread
            assert abandoned.wait(TIMEOUT_S)
        work.raises(tick)

    async with awaited(host) as cluster:
        cluster.cron("@yearly", name="job", run_now=True)(job)
        assert await is_set_soon(started)
        if cause == "cancellation":
            await cluster.schedules.cancel("job")
        else:
            end_session(host, cluster)
        assert await is_set_soon(work.freed)


def test_a_function_whose_lock_was_lost_frees_its_variables(host, work):
    def export(cluster):
        _export = work.load()
        with cluster.lock("export") as hold:
            end_session(host, cluster)
            wait_until(hold.lost.is_set, "the lock is lost", timeout_s=TIMEOUT_S)

    with blocking(host) as cluster:
        with pytest.raises(tauraft.LockLost):
            export(cluster)
        assert work.freed.wait(TIMEOUT_S)


def test_a_failed_queue_worker_frees_its_variables(host, work):
    with blocking(host) as cluster:
        cluster.queue("exports").put("all")
        with suppress(ConnectionError), cluster.queue("exports").claim() as item:
            work.raises(item)
        assert work.freed.wait(TIMEOUT_S)
