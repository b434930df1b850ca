"""Tests which results of a cron function count after its process has lost its session."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest

import tauraft
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import runs
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.cron import _blocking_runner, runner
from tauraft_primitives.cron.messages import Delete
from tests.facade.facades import awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host(monkeypatch):
    for module, name in ((runs, "DEFER_S"), (runner, "RETRY_S"), (_blocking_runner, "RETRY_S")):
        monkeypatch.setattr(module, name, 0.01)
    return MachineHost([Cron, Locks])


def outcome_of(host, first_attempt):
    """Run ``first_attempt(cluster, tick, lose)``, where ``lose()`` ends the session. Any repeat succeeds."""
    with blocking(host) as operator, blocking(host) as cluster:

        def lose():
            end_session(host, cluster)
            wait_until(
                lambda: "still running" in (operator.schedules.get("job").problem or ""),
                "the repeat waits",
                timeout_s=10,
            )

        cluster.cron("@yearly", name="job", run_now=True)(
            lambda tick: tick.attempt > 1 or first_attempt(cluster, tick, lose)
        )
        return wait_until(lambda: [row for row in operator.schedules.history("job") if row.finished], "it ends")[0]


def test_a_function_that_outlives_its_session_is_not_repeated(host):
    def job(cluster, tick, lose):
        cluster.submit_soon(Delete("confirmed in time"))
        with cluster.lock("released in time"):
            tick.check()
        lose()

    row = outcome_of(host, job)
    assert (row.state, row.attempts) == ("OK", 1)


def test_a_late_failure_keeps_its_traceback(host):
    row = outcome_of(host, lambda cluster, tick, lose: (lose(), 1 / 0))
    assert (row.state, row.attempts) == ("FAILED", 1)
    assert "1 / 0" in row.output


@pytest.mark.parametrize("way", ["check", "lost", "thread", "call", "session"])
def test_a_function_that_has_learned_of_the_loss_is_repeated(host, way):
    """Covers: SAFETY 88."""

    def job(cluster, tick, lose):
        with suppress(tauraft.TauraftError), ThreadPoolExecutor(1) as pool:
            learn = {
                "check": tick.check,
                "lost": tick.lost.wait,
                "thread": lambda: pool.submit(tick.lost.is_set),
                "call": cluster.schedules.list,
                "session": cluster.session.lost.is_set,
            }[way]
            lose()
            learn()

    assert outcome_of(host, job).attempts == 2


def test_check_names_the_cause_of_a_lost_run(host):
    raised = []

    def job(cluster, tick, lose):
        lose()
        try:
            tick.check()
        except Exception as error:
            raised.append(error)

    outcome_of(host, job)
    with pytest.raises(tauraft.LockLost, match=r"Cause: .*session"):
        raise raised[0]


def test_a_function_that_has_lost_its_own_lock_is_repeated(host):
    def job(cluster, tick, lose):
        is_lost = threading.Event()
        cluster.lock("own").acquire().lost.add_callback(is_lost.set)
        end_session(host, cluster)
        is_lost.wait(10)

    assert outcome_of(host, job).attempts == 2


def test_a_function_whose_call_was_in_flight_at_the_loss_is_repeated(host):
    def job(cluster, tick, lose):
        propose = host.replica.propose

        def drop(items):
            if not any(b"dropped" in item.payload for item in items):
                return propose(items)
            host.replica.propose = propose
            return end_session(host, cluster)

        host.replica.propose = drop
        with suppress(tauraft.SessionLost):
            cluster.schedules.delete("dropped")

    assert outcome_of(host, job).attempts == 2


@pytest.mark.parametrize("returns", ["before the loss", "after the loss"])
def test_a_function_whose_background_write_was_lost_is_repeated(host, returns):
    def job(cluster, tick, lose):
        propose, is_dropped = host.replica.propose, threading.Event()

        def drop(items):
            if any(b"dropped" in item.payload for item in items):
                is_dropped.set()
            elif any(b"Report" in item.payload or b"Finish" in item.payload for item in items):
                host.replica.propose = propose
                end_session(host, cluster)
            else:
                propose(items)

        host.replica.propose = drop
        cluster.submit_soon(Delete("dropped"))
        assert is_dropped.wait(10)
        if returns == "after the loss":
            host.replica.propose = propose
            lose()

    assert outcome_of(host, job).attempts == 2


@pytest.mark.parametrize(("kind", "attempts"), [("thread", 1), ("task", 2)])
def test_in_an_event_loop_a_thread_counts_late_but_a_cancelled_task_does_not(host, kind, attempts):
    cluster, is_deferred = awaited(host), threading.Event()

    def thread(tick):
        if tick.attempt == 1:
            end_session(host, cluster)
            is_deferred.wait(10)

    async def task(tick):
        if tick.attempt == 1:
            end_session(host, cluster)
            with suppress(anyio.get_cancelled_exc_class()):
                await anyio.sleep(10)

    async def main():
        cluster.cron("@yearly", name="job", run_now=True)(thread if kind == "thread" else task)
        async with awaited(host) as operator, cluster:
            with anyio.fail_after(20):
                while not (row := (await operator.schedules.history("job"))[0]).finished:
                    if "still running" in ((await operator.schedules.get("job")).problem or ""):
                        is_deferred.set()
                    await anyio.sleep(0.01)
        return row.state, row.attempts

    assert anyio.run(main) == ("OK", attempts)
