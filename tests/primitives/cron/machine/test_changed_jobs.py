"""Tests the ticks that are under way while their job is changed or deleted, or while one of their processes leaves."""

from __future__ import annotations

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron.messages import AwaitCancel, Begin, Cancel, Delete, Pause, Stopped, Trigger
from tests.primitives.cron.jobs import Runner, declare, done, states
from tests.primitives.cron.stories import Listener, begin, found, put
from tests.primitives.harness import Harness


def test_a_run_for_all_processes_never_gets_the_arguments_of_another_function():
    replica = Harness(Cron)
    declare(replica, run_on="all")
    old, new = Runner(replica, "job"), Runner(replica, "f")
    replica.advance(10)
    put(replica, "job", function="f", args='{"for":"f"}')
    assert begin(old)[1] is None
    assert not old.has_one
    _, begun = begin(new)
    assert (begun.function, begun.args) == ("f", '{"for":"f"}')


def test_a_run_for_all_processes_is_not_retried_after_its_job_got_another_function():
    replica = Harness(Cron)
    declare(replica, run_on="all", retries=1)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.finish(begin(runner)[0], "no")
    put(replica, "job", function="f")
    replica.advance(2)
    assert not runner.has_one
    assert states(replica) == ["FAILED"]


@pytest.mark.parametrize("is_assigned", [False, True])
@pytest.mark.parametrize(("level", "state"), [(3, "OK"), (4, "FAILED")])
def test_a_failed_run_for_all_processes_stays_failed_if_its_process_leaves_before_the_retry(level, state, is_assigned):
    replica = Harness(Cron, level=level)
    declare(replica, run_on="all", retries=1)
    runner = Runner(replica, "job")
    replica.advance(10)
    assigned = runner.take()
    if not is_assigned:
        runner.session.withdraw(runner.served)
    runner.finish(assigned, "no")
    replica.advance(2)
    runner.session.end()
    assert states(replica) == [state]


@pytest.mark.parametrize("command", [Cancel("job"), Pause("job", True), Delete("job")], ids=lambda one: one.tag)
@pytest.mark.parametrize("is_running_elsewhere", [False, True])
def test_a_stopped_tick_for_all_processes_does_not_wait_for_a_backoff(command, is_running_elsewhere):
    replica = Harness(Cron)
    declare(replica, run_on="all", retries=1, backoff=3_000)
    failing, other = Runner(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    failing.finish(begin(failing)[0], "no")
    assigned, _ = begin(other)
    if not is_running_elsewhere:
        other.finish(assigned)
    done(replica.open().run(command))
    if is_running_elsewhere:
        other.finish(assigned)
    assert states(replica)[0].startswith("FAILED")


@pytest.mark.parametrize("change", ["delete", "function"])
@pytest.mark.parametrize(("ending", "state"), [("error", "FAILED"), ("death", "LOST")])
def test_a_bad_outcome_reaches_the_callback_of_the_function_that_ran(change, ending, state):
    """Covers: SAFETY 60."""
    replica = Harness(Cron)
    put(replica, "job")
    listener, runner = Listener(replica, "f"), Runner(replica, "f")
    replica.advance(10)
    assigned, _ = begin(runner)
    if change == "delete":
        done(replica.open().run(Delete("job")))
    else:
        put(replica, "job", function="another")
    if ending == "error":
        runner.finish(assigned, "no")
    else:
        runner.session.end()
    assert [(row.job, row.state) for row in listener.report_all()] == [("job", state)]


def test_a_retry_under_another_function_reports_to_that_functions_callback():
    replica = Harness(Cron)
    put(replica, "job", retries=1)
    old, new, runner = Listener(replica, "f"), Listener(replica, "g"), Runner(replica, "f", "g")
    replica.advance(10)
    runner.finish(begin(runner)[0], "no")
    put(replica, "job", function="g", retries=1)
    replica.advance(2)
    runner.finish(begin(runner)[0], "no")
    assert (len(old.report_all()), len(new.report_all())) == (0, 1)


@pytest.mark.parametrize("is_started", [False, True])
def test_a_deleted_jobs_tick_gets_no_attempt_from_a_new_job_of_the_same_name(is_started):
    replica = Harness(Cron)
    put(replica, "job", args='{"old":1}', retries=3)
    runner = Runner(replica, "f")
    replica.advance(10)
    assigned = begin(runner)[0] if is_started else runner.take(start=False)
    done(replica.open().run(Delete("job")))
    put(replica, "job", "@every 24h", args='{"new":1}', retries=3)
    if is_started:
        runner.finish(assigned, "no")
    else:
        assert done(runner.session.run(Begin(assigned.token))) is None
    replica.advance(5)
    assert not runner.has_one
    assert states(replica) == ["FAILED deleted" if is_started else "SKIPPED deleted"]
    assert found(replica).problem is None


@pytest.mark.parametrize("function", ["", "another"])
def test_deleting_a_job_keeps_the_outcomes_of_schedules_whose_function_has_its_name(function):
    """Covers: SAFETY 60."""
    replica = Harness(Cron)
    put(replica, "f", "@every 24h", function=function)
    put(replica, "job", grace=1)
    Listener(replica, "f").session.end()
    done(replica.open().run(Delete("f")))
    replica.advance(12)
    assert [row.state for row in Listener(replica, "f").report_all()] == ["SKIPPED"]


def test_a_run_that_began_before_its_job_could_replace_it_is_told_to_stop_before_the_next_one_starts():
    """Covers: SAFETY 59."""
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    replica.advance(10)
    assigned, _ = begin(runner)
    assert not assigned.may_be_stopped  # so its process does not send ``AwaitStop``
    told = runner.session.run(AwaitCancel())
    declare(replica, overlap="replace")
    done(replica.open().run(Trigger("job")))
    assert not runner.has_one
    assert told.value == (assigned.token,)
    done(runner.session.run(Stopped(assigned.token)))
    assert runner.has_one
