"""Tests that a long failure of cron jobs leaves a readable log, and that programs which read the log still get by."""

from __future__ import annotations

import gc
import logging
import queue
import weakref

import anyio
import pytest

import tauraft
from tauraft.testing import AsyncMemoryCluster, MemoryCluster
from tauraft_primitives.cron import failure_log
from tauraft_primitives.cron.failure_log import BRIEF_AT_FIRST, BRIEF_EVERY_S, TRACEBACK_EVERY_S, FailureLog

HEADER = "Traceback (most recent call last)"
LISTED = 1 + BRIEF_AT_FIRST


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


def query(tick):
    raise ConnectionError(f"no database for {tick.job}")


def run_tenants(cluster, count):
    for number in range(count):
        cluster.schedules.put(f"tenant/{number}", "@yearly", function="sync", run_now=True)
    cluster.advance(1)


def errors_in(caplog):
    return [record for record in caplog.records if record.levelno == logging.ERROR]


def summaries_in(caplog):
    return [record for record in caplog.records if "in the last minute" in record.getMessage()]


def fail(log, error, subject="f"):
    try:
        raise error
    except Exception as caught:
        log.raised(subject, "job", caught, "it failed")


def test_repeats_are_summarized_while_history_and_callback_get_every_run(cluster, caplog):
    heard = []
    cluster.cron(None, name="sync", on_failure=heard.append)(query)
    run_tenants(cluster, 20)
    cluster.advance(BRIEF_EVERY_S)
    assert caplog.text.count(HEADER) == 1
    (summary,) = summaries_in(caplog)
    assert summary.levelno == logging.WARNING
    assert summary.getMessage().startswith(f"the function 'sync' failed {20 - LISTED} more times")
    assert " and others: ConnectionError: no database for tenant/" in summary.getMessage()
    assert len(heard) == 20
    assert all(HEADER in cluster.schedules.history(f"tenant/{number}")[0].output for number in range(20))


def test_brief_records_keep_their_message_level_and_exception(cluster, caplog):
    cluster.cron("@every 2s", name="job")(query)
    cluster.advance(7)
    found = [(record.getMessage(), record.exc_info[0]) for record in errors_in(caplog)]
    assert found == [("job 'job' failed", ConnectionError)] * 3
    assert caplog.text.count("no database for job (the same traceback was logged earlier)") == 2


def test_a_handler_at_the_debug_level_gets_every_exception(cluster, caplog):
    caplog.set_level(logging.DEBUG, "tauraft.cron")
    cluster.cron(None, name="sync")(query)
    run_tenants(cluster, 10)
    assert sum(record.exc_info is not None for record in caplog.records) == 10


def test_a_close_logs_the_summary(caplog):
    with MemoryCluster() as cluster:
        cluster.cron(None, name="sync")(query)
        run_tenants(cluster, LISTED + 1)
        assert not summaries_in(caplog)
    assert "failed once more" in summaries_in(caplog)[0].getMessage()


def test_a_failing_callback_logs_one_traceback(cluster, caplog):
    cluster.cron(None, name="sync", on_failure=lambda row: 1 / 0)(query)
    run_tenants(cluster, 10)
    cluster.advance(BRIEF_EVERY_S)
    assert caplog.text.count(HEADER) == 2
    assert f"the on_failure callback of 'sync' failed {10 - LISTED} more times" in caplog.text


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_coroutine_jobs_are_summarized(backend, caplog):
    async def job(tick):
        query(tick)

    async def story():
        async with AsyncMemoryCluster() as cluster:
            cluster.cron("@every 1s", name="job")(job)
            await anyio.to_thread.run_sync(cluster.advance, LISTED + 2.5)

    anyio.run(story, backend=backend)
    assert (caplog.text.count(HEADER), len(errors_in(caplog)), len(summaries_in(caplog))) == (1, LISTED, 1)


def test_timeouts_are_summarized(cluster, caplog):
    cluster.cron(None, name="sync", timeout=3)(lambda tick: tick.lost.wait())
    run_tenants(cluster, LISTED + 2)
    cluster.advance(3)
    assert caplog.text.count("has stopped, because it timed out") == LISTED


@pytest.mark.parametrize(("interval_s", "tracebacks"), [(59, 1), (TRACEBACK_EVERY_S, 8)])
def test_each_failure_is_logged_if_they_are_rare(cluster, caplog, interval_s, tracebacks):
    log = FailureLog(cluster)
    for _ in range(8):
        fail(log, OSError())
        cluster.advance(interval_s)
    assert (len(errors_in(caplog)), caplog.text.count(HEADER)) == (8, tracebacks)


def test_another_function_type_or_line_gets_its_own_traceback(cluster, caplog):
    log = FailureLog(cluster)
    for number in range(10):
        fail(log, OSError(f"tenant {number}"))
    fail(log, OSError(), subject="g")
    fail(log, KeyError())
    try:
        raise OSError
    except OSError as error:
        log.raised("f", "job", error, "it failed")
    assert caplog.text.count(HEADER) == 4


def test_the_kind_that_was_seen_longest_ago_is_forgotten(cluster, caplog, monkeypatch):
    monkeypatch.setattr(failure_log, "MAX_KINDS", 2)
    log = FailureLog(cluster)
    for subject in "abacab":
        fail(log, OSError(), subject)
    assert ["earlier" not in record.exc_text for record in caplog.records] == [True, True, False, True, False, True]


def test_a_counted_failure_is_not_kept_in_memory(cluster):
    class Broken(Exception):
        pass

    log = FailureLog(cluster)
    for _ in range(LISTED + 1):
        error = Broken()
        fail(log, error)
    reference, error = weakref.ref(error), None
    gc.collect()
    assert reference() is None


def test_a_failure_after_the_close_is_logged_whole(caplog):
    with MemoryCluster() as cluster:
        log = FailureLog(cluster)
        fail(log, OSError())
    fail(log, OSError())
    assert caplog.text.count(HEADER) == 2


def test_each_start_of_a_cluster_object_logs_its_first_traceback(caplog):
    cluster, heard = tauraft.Cluster("/raft/shop", storage="memory", expect=1), queue.SimpleQueue()
    cluster.cron("@yearly", name="sync", on_failure=heard.put)(query)
    for _ in range(2):
        with cluster:
            cluster.schedules.trigger("sync")
            heard.get(timeout=30)
    assert caplog.text.count(HEADER) == 2
