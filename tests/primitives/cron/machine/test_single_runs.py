"""A one-off job ends with a row in the history, whatever is done to it, and none of its times runs twice."""

from __future__ import annotations

from datetime import timedelta
from random import Random

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import outcomes
from tauraft_primitives.cron.messages import Delete, GetFailureArgs, Pause
from tests.primitives.cron.jobs import START, Runner, done, states
from tests.primitives.cron.stories import Listener, begin, found, put
from tests.primitives.harness import Harness
from tests.simulator.chaos.checkers.cron_log import CronLog


def at(seconds):
    return START + timedelta(seconds=seconds)


@pytest.mark.parametrize("seconds", [-100, 30], ids=["before its creation", "before its last move"])
@pytest.mark.parametrize(("level", "expected"), [(4, []), (5, ["FIRED"])])
def test_a_run_that_is_moved_into_the_past_is_due(level, expected, seconds):
    replica = Harness(Cron, level=level)
    for time in (1_000, 2_000, seconds):
        put(replica, "job", at(time))
        replica.advance(60)
    assert states(replica) == expected


def test_a_run_whose_time_comes_during_a_pause_is_recorded_then_and_stays_skipped():
    replica = Harness(Cron)
    put(replica, "job", at(10))
    done(replica.open().run(Pause("job", True)))
    replica.advance(11)
    assert states(replica) == ["SKIPPED paused"]
    done(replica.open().run(Pause("job", False)))
    replica.advance(11)
    assert states(replica) == ["SKIPPED paused"]


def test_a_deleted_run_is_recorded_and_can_be_scheduled_again():
    replica = Harness(Cron)
    put(replica, "job", at(10))
    done(replica.open().run(Delete("job")))
    assert states(replica) == ["SKIPPED deleted"]
    put(replica, "job", at(10))
    replica.advance(11)
    assert states(replica) == ["FIRED"]


@pytest.mark.parametrize(
    ("spec", "bounds"), [(at(10), {"end": at(5)}), (at(10), {"start": at(15)}), ("@every 10s", {"end": at(5)})]
)
def test_a_job_without_a_run_is_reported_once_and_can_be_corrected(spec, bounds):
    replica = Harness(Cron)
    runner, listener = Runner(replica, "f"), Listener(replica, "f")
    for retries in (0, 0, 1):
        put(replica, "job", spec, retries=retries, **bounds)
    assert [row.reason for row in listener.report_all()] == ["bounds"]
    assert "between its start and its end" in found(replica).problem
    put(replica, "job", spec)
    replica.advance(11)
    assert begin(runner)[0].scheduled_at == at(10)


def test_ending_a_repeating_job_is_no_problem():
    replica = Harness(Cron)
    put(replica, "job")
    put(replica, "job", end=at(0))
    assert states(replica) == []


@pytest.mark.parametrize("is_deleted_during_the_run", [False, True])
def test_a_failure_keeps_the_arguments_of_its_deleted_job(is_deleted_during_the_run):
    replica = Harness(Cron)
    runner, listener = Runner(replica, "f"), Listener(replica, "f")
    put(replica, "job", args='{"user":7}', run_now=True)
    assigned, _ = begin(runner)
    if is_deleted_during_the_run:
        done(replica.open().run(Delete("job")))
    runner.finish(assigned, "no")
    done(replica.open().run(Delete("job")))
    failure = listener.take()
    assert replica.query(GetFailureArgs(failure.id, "f")) == '{"user":7}'
    assert replica.query(GetFailureArgs(failure.id, "another")) == ""


def test_random_changes_neither_lose_nor_repeat_a_single_run(monkeypatch):
    monkeypatch.setattr(outcomes, "MAX_JOB_LEDGER", 1)
    random, replica = Random(0), Harness(Cron)
    log, commit = CronLog(replica.machine), replica.commit
    monkeypatch.setattr(replica, "commit", lambda items: (commit(items), log.after_entry(replica.machine)))
    runner, operator, now, runs = Runner(replica, "f"), replica.open(), 0, 0
    for _ in range(400):
        match random.choices(("put", "pause", "resume", "delete", "wait", "set back"), (8, 1, 3, 0.5, 3, 0.5))[0]:
            case "put":
                spec = random.choice([at(now + random.randrange(-3, 4))] * 9 + ["@every 2s"])
                bounds = random.choice([{}] * 6 + [{"start": at(now)}, {"end": at(now)}])
                put(replica, "job", spec, grace=random.choice((None, 1)), jitter=random.choice((0, 2)), **bounds)
            case "pause" | "resume" as step:
                operator.run(Pause("job", step == "pause"))
            case "delete":
                done(operator.run(Delete("job", with_history=random.random() < 0.5)))
            case "wait":
                now += 2
                replica.advance(2)
            case _:
                now -= 3
                replica.set_wall_back(3)
        while runner.has_one:
            assigned, begun = begin(runner)
            if begun is not None:
                runner.finish(assigned)
                runs += 1
    assert runs > 20
