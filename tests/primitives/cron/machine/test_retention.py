"""A finished one-off schedule is deleted with its history, and does not run again. Covers: SAFETY 91."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine.tables import Tables
from tauraft_primitives.cron.messages import GetJob, Pause, Trigger
from tests.primitives.cron.jobs import START, Runner, done, states
from tests.primitives.cron.stories import begin, put
from tests.primitives.harness import Harness

DAY_S = 86_400
TIME = START + timedelta(seconds=10)


def wait(replica, days):
    replica.advance(0, wall_seconds=days * DAY_S)


def run_one(replica, function="f"):
    runner = Runner(replica, function)
    runner.finish(begin(runner)[0])
    runner.session.end()


def finished(function="f", **options):
    replica = Harness(Cron, **options)
    put(replica, "job", TIME, function=function)
    replica.advance(10)
    run_one(replica, function or "job")
    return replica


def test_a_finished_schedule_is_deleted_with_its_history_after_30_days():
    replica = finished()
    wait(replica, 29.9)
    assert states(replica) == ["OK"]
    wait(replica, 0.2)
    assert [name for name in Tables.__annotations__ if len(getattr(replica.fsm(Cron), name))] == ["forgotten"]
    assert replica.machine.state.timers.next_wall_deadline_ns() is None


@pytest.mark.parametrize("reason", ["own function", "paused", "moved", "unfinished", "level 7"])
def test_a_job_that_may_still_be_needed_stays(reason):
    replica = finished("" if reason == "own function" else "f", level=7 if reason == "level 7" else 8)
    if reason == "moved":
        put(replica, "job", TIME + timedelta(days=100))
    elif reason in ("paused", "unfinished"):
        done(replica.open().run(Pause("job", True) if reason == "paused" else Trigger("job")))
    wait(replica, 40)
    assert replica.query(GetJob("job")) is not None


def test_the_30_days_count_from_the_end_of_the_last_run():
    replica = finished()
    wait(replica, 20)
    done(replica.open().run(Trigger("job")))
    run_one(replica)
    wait(replica, 29)
    assert len(states(replica)) == 2
    wait(replica, 2)
    assert replica.query(GetJob("job")) is None


@pytest.mark.parametrize(("seconds", "expected"), [(0, "SKIPPED misfire"), (1, "FIRED")])
def test_a_deleted_schedule_does_not_run_again_if_it_is_put_again(seconds, expected):
    replica = finished()
    wait(replica, 40)
    put(replica, "job", TIME + timedelta(seconds=seconds))
    replica.advance(1)
    assert states(replica) == [expected]
