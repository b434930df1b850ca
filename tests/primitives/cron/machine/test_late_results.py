"""Tests what the cluster does with a run that ended without a result: its late result, and its repeat."""

from __future__ import annotations

import pytest

from tauraft import errors
from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron.messages import (
    Cancel,
    Defer,
    Delete,
    Finish,
    Output,
    Pause,
    Register,
    Report,
    Result,
    Supervise,
    Take,
)
from tests.primitives.cron.jobs import Runner, done, rows
from tests.primitives.cron.stories import Listener, begin, found, put
from tests.primitives.harness import Harness


def running(**policy):
    replica = Harness(Cron)
    put(replica, "job", "@yearly", run_now=True, **policy)
    runner = Runner(replica, "f", peer="first", is_own=True)
    return replica, runner, begin(runner)[0]


def cut_off(**policy):
    replica, runner, run = running(**policy)
    runner.session.end()
    return replica, run


def counts(replica, run, *outcome, duration_s=0.0, function="f"):
    result = Result(run.job, run.scheduled_at, run.token, *outcome, duration_s=duration_s, function=function)
    return not done(replica.open().run(Report((result,))))


def defers(runner, *stalled):
    return done(runner.session.run(Defer(runner.take(start=False).token, stalled)))


def test_a_late_result_takes_back_a_repeat_that_has_not_begun():
    replica, run = cut_off()
    other = Runner(replica, "f")
    assert counts(replica, run)
    assert [(row.state, row.attempts, row.token) for row in rows(replica)] == [("OK", 1, run.token)]
    assert found(replica).problem is None
    with pytest.raises(errors.NotHolder):
        begin(other)


def test_a_late_result_is_rejected_once_a_repeat_has_begun():
    """Covers: SAFETY 88."""
    replica, run = cut_off()
    other = Runner(replica, "f")
    begin(other)
    assert not counts(replica, run)
    other.session.end()
    assert not counts(replica, run)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_result_counts_only_if_it_names_the_function_of_its_run(is_late):
    """Covers: SAFETY 88."""
    replica, runner, run = running()
    if is_late:
        runner.session.end()
    assert [counts(replica, run, function=function) for function in ("other", "", "f")] == [False, False, True]


def test_after_a_rejected_result_the_next_attempt_gets_time_for_its_own():
    replica, run = cut_off()
    second, third = Runner(replica, "f"), Runner(replica, "f")
    repeat, _ = begin(second)
    assert not counts(replica, run, duration_s=12.0)
    second.session.end()
    replica.advance(11)
    assert not third.has_one
    assert counts(replica, repeat)


def test_a_late_failure_counts_once_and_is_retried():
    replica, run = cut_off(retries=1)
    assert [counts(replica, run, "no") for _ in range(2)] == [True, False]
    replica.advance(1)
    assert begin(Runner(replica, "f"))[0].attempt == 2


def test_a_late_failure_reaches_the_callback_of_the_function_that_ran_with_its_traceback():
    replica, run = cut_off()
    listener = Listener(replica, "f")
    put(replica, "job", "@yearly", function="other")
    assert counts(replica, run, "no", Output(None, "Traceback"))
    assert [(row.state, row.output) for row in listener.report_all()] == [("FAILED", "Traceback")]


def test_a_late_failure_of_a_deleted_job_keeps_its_arguments():
    replica, run = cut_off(args='{"to":1}')
    Runner(replica, "f")
    Listener(replica, "f")
    done(replica.open().run(Delete("job")))
    assert counts(replica, run, "no")
    notices = replica.machine.tables.find("tauraft.cron/notices")
    assert [notice.args for notice in notices.values()] == ['{"to":1}']


@pytest.mark.parametrize("stop", [Cancel("job"), Pause("job", True), Delete("job")], ids=lambda command: command.tag)
def test_stopping_a_job_ends_its_deferred_repeat_for_good(stop):
    replica, run = cut_off()
    assert defers(Runner(replica, "f"), "first")
    done(replica.open().run(stop))
    put(replica, "job", "@yearly")
    assert not counts(replica, run)
    assert [row.state for row in rows(replica)] == ["LOST"]


def test_a_run_that_timed_out_defers_its_retry_but_has_no_late_result():
    replica, runner, run = running(timeout=5, retries=1)
    replica.advance(5)
    runner.session.end()
    replica.advance(1)
    assert defers(Runner(replica, "f"), "first")
    assert not counts(replica, run)


def test_a_repeat_is_deferred_only_for_the_node_of_its_last_attempt():
    """Covers: SAFETY 89."""
    replica, _ = cut_off()
    other = Runner(replica, "f")
    assert defers(other, "first")
    assert "has stalled a voter" in found(replica).problem
    assert rows(replica)[0].attempts == 1
    replica.advance(2)
    assert not defers(other, "third")


def test_a_repeat_is_deferred_for_at_most_an_hour():
    replica, _ = cut_off()
    replica.advance(3_600)
    assert not defers(Runner(replica, "f"), "first")


def test_the_repeat_of_a_child_process_is_not_deferred():
    replica, runner, run = running()
    done(runner.session.run(Supervise(run.token, None)))
    runner.session.end()
    assert not defers(Runner(replica, "f"), "first")


def test_a_batch_begins_no_repeat():
    replica, _ = cut_off()
    session = replica.open()
    done(session.run(Register(("f",))))
    assert done(session.run(Take(5))) == ()


@pytest.mark.parametrize(("policy", "attempts"), [({"delivery": "at_most_once"}, 1), ({"retries": 2}, 12)])
def test_an_interrupted_run_uses_its_retries_and_is_then_lost(policy, attempts):
    """Covers: SAFETY 102."""
    replica, runner, run = running(**policy)
    while run is not None:
        done(runner.session.run(Finish(run.token, "no database", is_interrupted=True)))
        replica.advance(5)
        run = begin(runner)[0] if runner.has_one else None
    assert [(row.state, row.attempts, row.error) for row in rows(replica)] == [("LOST", attempts, "no database")]
