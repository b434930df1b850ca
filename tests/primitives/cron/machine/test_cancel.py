"""Tests how cancelling a tick, and pausing or deleting a job, stop its attempts."""

from __future__ import annotations

import pytest

from tauraft import errors
from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron.messages import (
    AwaitCancel,
    Begin,
    Cancel,
    Delete,
    Finish,
    GiveBack,
    Pause,
    Report,
    Result,
    Stopped,
    Supervise,
    Trigger,
    micros,
)
from tests.primitives.cron.jobs import Runner, declare, done, states
from tests.primitives.cron.stories import begin
from tests.primitives.harness import Harness


def running(**policy):
    replica = Harness(Cron)
    declare(replica, **policy)
    runner = Runner(replica, "job")
    replica.advance(10)
    return replica, runner, begin(runner)[0]


def test_a_cancelled_run_loses_its_token_at_once_but_keeps_its_place_until_its_process_is_told():
    """Covers: SAFETY 59."""
    replica, runner, assigned = running(overlap="queue_one", retries=3)
    told = runner.session.run(AwaitCancel())
    assert done(replica.open().run(Cancel("job"))) == 1
    assert told.value == (assigned.token,)
    assert not replica.fsm(Cron).is_held(assigned.token)
    replica.advance(10)
    assert not runner.has_one
    done(runner.session.run(Stopped(assigned.token)))
    assert states(replica) == ["LOST cancelled", "FIRED"]
    runner.finish(assigned, "stopped")
    assert runner.has_one


@pytest.mark.parametrize("stop", ["timeout", "cancellation"])
@pytest.mark.parametrize("end", ["finish", "report", "give back", "supervise", "session"])
def test_no_process_gets_the_next_run_until_the_function_of_a_stopped_run_has_ended(stop, end):
    """Covers: SAFETY 59."""
    replica, runner, assigned = running(timeout=1)
    other, token = Runner(replica, "job"), assigned.token
    if stop == "timeout":
        replica.advance(1)
    else:
        done(replica.open().run(Cancel("job")))
        done(runner.session.run(Stopped(token)))
    done(replica.open().run(Trigger("job")))
    assert not runner.has_one and not other.has_one
    assert (
        "is still running in process" in replica.fsm(Cron)._described("job", replica.fsm(Cron).jobs["job"]).job.problem
    )
    if end == "session":
        runner.session.end()
    else:
        result = Result("job", assigned.scheduled_at, token)
        commands = {"finish": Finish(token), "report": Report((result,)), "give back": GiveBack(token)}
        done(runner.session.run(commands.get(end, Supervise(token, None))))
    assert runner.has_one or other.has_one
    assert states(replica)[0] in ("FAILED", "LOST cancelled")


def test_only_its_own_process_can_report_the_end_of_a_stopped_function():
    replica, runner, assigned = running(timeout=1, retries=1, backoff=0)
    replica.advance(2)
    with pytest.raises(errors.NotHolder):
        done(replica.open().run(Finish(assigned.token)))
    assert not runner.has_one


def test_a_cancelled_child_process_keeps_its_place_until_it_has_ended():
    """Covers: SAFETY 59."""
    replica, runner, assigned = running(retries=3)
    done(runner.session.run(Supervise(assigned.token, None)))
    done(replica.open().run(Cancel("job")))
    done(runner.session.run(Stopped(assigned.token)))
    assert states(replica) == ["RUNNING cancelled"]
    runner.finish(assigned, "killed")
    assert states(replica) == ["LOST cancelled"]


def test_a_child_process_gets_time_to_stop_after_its_timeout():
    replica, runner, assigned = running(timeout=1)
    done(runner.session.run(Supervise(assigned.token, 3)))
    replica.advance(2.9)
    assert states(replica) == ["RUNNING"]
    replica.advance(0.1)
    assert states(replica) == ["FAILED"]


def test_a_run_that_was_not_cancelled_cannot_be_reported_as_stopped():
    replica, runner, assigned = running()
    done(runner.session.run(Stopped(assigned.token)))
    assert states(replica) == ["RUNNING"]


def test_a_function_that_returned_before_the_cancellation_reached_it_has_succeeded():
    replica, runner, assigned = running()
    done(replica.open().run(Cancel("job")))
    runner.finish(assigned)
    assert states(replica) == ["OK"]


def test_only_the_named_tick_is_cancelled():
    replica, runner, first = running(overlap="allow")
    replica.advance(10)
    begin(runner)
    assert done(replica.open().run(Cancel("job", micros(first.scheduled_at)))) == 1
    assert states(replica) == ["RUNNING cancelled", "RUNNING"]


def test_the_run_of_a_deleted_job_can_be_cancelled_and_an_unknown_job_cannot():
    _, runner, assigned = running()
    done(runner.session.run(Delete("job")))
    assert done(runner.session.run(Cancel("job"))) == 1
    done(runner.session.run(Stopped(assigned.token)))
    with pytest.raises(errors.Refused, match="no cron job named"):
        done(runner.session.run(Cancel("job")))


@pytest.mark.parametrize("run_on", ["any", "all"])
@pytest.mark.parametrize("stop", [Pause("job", True), Delete("job"), Cancel("job")], ids=lambda stop: stop.tag)
@pytest.mark.parametrize("moment", ["before the failure", "during the backoff", "after the backoff", "before the loss"])
def test_a_stopped_tick_gets_no_further_attempt(moment, stop, run_on):
    """Covers: SAFETY 59."""
    replica, runner, assigned = running(retries=3, run_on=run_on)
    operator = replica.open()
    if moment.startswith("before"):
        done(operator.run(stop))
    if moment == "before the loss":
        runner.session.end()
        runner = Runner(replica, "job")
    else:
        runner.finish(assigned, "ValueError")
    if moment == "after the backoff":
        replica.advance(1)
        retry = runner.take(start=False)
    if not moment.startswith("before"):
        done(operator.run(stop))
    if moment == "after the backoff" and retry.token in replica.fsm(Cron).runs:
        assert done(runner.session.run(Begin(retry.token))) is None
    replica.advance(5)
    assert not runner.has_one
    assert states(replica)[0].split()[0] in ("FAILED", "LOST")


def test_a_paused_job_can_be_triggered_for_one_attempt():
    replica = Harness(Cron)
    declare(replica, retries=3)
    runner = Runner(replica, "job")
    done(runner.session.run(Pause("job", True)))
    done(runner.session.run(Trigger("job")))
    runner.finish(begin(runner)[0], "ValueError")
    assert states(replica) == ["FAILED paused"]


@pytest.mark.parametrize(("level", "expected"), [(3, "SKIPPED misfire"), (4, "FIRED")])
def test_the_grace_period_begins_when_the_jitter_ends(level, expected):
    replica = Harness(Cron, level=level)
    declare(replica, "@every 100s", jitter=90, grace=5)
    while not states(replica):
        replica.advance(1)
    replica.advance(3)
    assert states(replica) == [expected]
    replica.advance(3)
    assert states(replica) == ["SKIPPED misfire"]


def test_cancelling_drops_the_part_of_a_process_that_no_longer_declares_the_job():
    replica = Harness(Cron)
    declare(replica, run_on="all")
    busy = Runner(replica, "job")
    busy.session.withdraw(busy.served)
    replica.advance(10)
    busy.register("other")
    assert done(busy.session.run(Cancel("job"))) == 1
    busy.wait()
    assert (states(replica), busy.has_one) == (["SKIPPED cancelled"], False)
