"""An edit, an interruption or a dead process costs a job no tick. Covers: SAFETY 121."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import crews
from tauraft_plugins.cron.machine.due import MAX_SKIPPED_ROWS, MISSED_OF_ALL
from tauraft_primitives.cron.messages import Delete, Pause, Trigger
from tests.primitives.cron.jobs import START, Runner, declare, done, offsets, rows, states
from tests.primitives.cron.stories import Listener, begin, delay_timers, put
from tests.primitives.harness import SECOND_NS, Harness

pytestmark = pytest.mark.untimed


def at(seconds):
    return START + timedelta(seconds=seconds)


def in_jitter(jobs=("job",), **policy):
    """Return a replica at the start of the jitter of a tick at 100 s. The next tick is at 1,100 s."""
    replica = Harness(Cron)
    for job in jobs:
        put(replica, job, "@every 1000s", start=at(100), jitter=500, **policy)
    replica.advance(100)
    assert not replica.fsm(Cron).ticks
    return replica


def firing_times(replica, seconds):
    """Let time pass, and return for each tick the first multiple of 50 s at which it had a row."""
    seen = {}
    for passed in range(0, seconds, 50):
        replica.advance(50)
        seen = dict.fromkeys(replica.fsm(Cron).ticks, passed) | seen
    return seen


@pytest.mark.parametrize(
    "edit",
    [
        {"spec": "@every 2000s", "start": at(100)},
        {"spec": "@every 1000s", "start": at(900)},
        {"spec": "@every 1000s", "start": at(100), "end": at(100)},
        {"spec": at(5_000)},
    ],
    ids=["same time", "other times", "end", "one-off"],
)
def test_an_edit_keeps_the_tick_that_waits_for_its_jitter(edit):
    jobs = [f"job/{number}" for number in range(5)]
    replica = in_jitter(jobs)
    for retries in (0, 1):
        for job in jobs:
            put(replica, job, jitter=500, retries=retries, **edit)
    replica.restore()
    times = firing_times(replica, 550)
    assert times == firing_times(in_jitter(jobs), 550)
    assert len(times) == len(jobs) and len(set(times.values())) > 1


@pytest.mark.parametrize(("spec", "jitter"), [("@every 1000s", 0), ("@every 20s", 500)])
def test_a_tick_fires_at_once_if_its_delay_no_longer_fits(spec, jitter):
    replica = in_jitter(misfire="skip")
    runner = Runner(replica, "f")
    replica.advance(10)
    put(replica, "job", spec, start=at(100), jitter=jitter, misfire="skip")
    replica.advance(0)
    assigned, begun = begin(runner)
    assert assigned.scheduled_at == at(100) and begun is not None


def test_a_delayed_tick_is_missed_like_any_other_in_an_outage():
    replica = in_jitter()
    put(replica, "job", "@every 1000s", start=at(900), jitter=500)
    replica.advance(0, wall_seconds=1_500)
    assert (offsets(replica), states(replica)) == ([100, 900], ["SKIPPED misfire", "FIRED"])


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize(("command", "reason"), [(Pause("job", True), "paused"), (Delete("job"), "deleted")])
def test_a_tick_that_is_stopped_during_its_jitter_is_recorded(command, reason, is_edited):
    replica = in_jitter()
    if is_edited:
        put(replica, "job", "@every 1000s", start=at(900), jitter=500)
    done(replica.open().run(command))
    replica.advance(2_000)
    assert (offsets(replica), states(replica)) == ([100], [f"SKIPPED {reason}"])


def test_an_edit_during_a_catch_up_keeps_the_later_batches():
    replica = Harness(Cron)
    for number in range(MISSED_OF_ALL // MAX_SKIPPED_ROWS):
        declare(replica, "0 0 29 2 *", f"other-{number}")
    declare(replica, misfire="all")
    replica.wall_ns += 2_005 * SECOND_NS
    declare(replica, "@every 1h", misfire="all")
    assert len(rows(replica)) == 200


def running(**policy):
    replica = Harness(Cron)
    put(replica, "job", **policy)
    runner = Runner(replica, "f")
    replica.advance(10)
    return replica, runner, begin(runner)[0]


def run_all(replica):
    """Let a new process run all waiting ticks, and return their times."""
    runner, times = Runner(replica, "f"), []
    while runner.has_one:
        assigned, _ = begin(runner)
        runner.finish(assigned)
        times.append((assigned.scheduled_at - START).total_seconds())
    return times


@pytest.mark.parametrize("overlap", ["forbid", "allow", "queue_one", "replace"])
@pytest.mark.parametrize(("misfire", "later"), [("latest", [40]), ("earliest", [20]), ("all", [20, 30, 40])])
def test_an_interrupted_run_is_repeated_before_the_missed_ticks(overlap, misfire, later):
    replica, runner, _ = running(overlap=overlap, misfire=misfire)
    runner.session.end()
    replica.advance(30)
    assert run_all(replica) == [10, *later]


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_tick_waits_for_a_repeat_that_had_not_begun_at_its_time(has_begun, monkeypatch):
    replica = Harness(Cron)
    put(replica, "job")
    delay_timers(monkeypatch, {"job": 5})
    runner = Runner(replica, "f")
    replica.advance(10)
    begin(runner)
    runner.session.end()
    other = Runner(replica, "f")
    replica.advance(12)
    repeat = begin(other)[0] if has_begun else None
    replica.advance(4)
    replica.renew(other.session)
    other.finish(repeat or begin(other)[0])
    assert states(replica) == ["OK", "FIRED"]


@pytest.mark.parametrize(("delivery", "repeats"), [("at_most_once", []), ("at_least_once", [10])])
@pytest.mark.parametrize(("misfire", "later"), [("latest", [40]), ("earliest", [20]), ("all", [20, 30, 40])])
def test_a_tick_runs_if_the_earlier_run_was_dead(delivery, repeats, misfire, later):
    replica, dead, _ = running(delivery=delivery, misfire=misfire)
    replica.advance(30)
    replica.renew(replica.open())
    dead.session.end()
    assert run_all(replica) == [*repeats, *later]


@pytest.mark.parametrize("sign", ["keepalive", "result"])
def test_a_tick_is_skipped_once_the_earlier_run_shows_a_sign_of_life(sign):
    replica, runner, assigned = running()
    listener = Listener(replica, "f")
    replica.advance(10)
    assert replica.machine.session_runner.roll_calls.is_any_awaited() and not listener.heard.is_done
    replica.renew(runner.session) if sign == "keepalive" else runner.finish(assigned)
    assert [(row.scheduled_at, row.reason) for row in listener.report_all()] == [(at(20), "overlap")]
    assert not replica.machine.session_runner.roll_calls.is_any_awaited() and not runner.has_one


def test_a_triggered_tick_is_skipped_at_once():
    replica, _, _ = running()
    assert done(replica.open().run(Trigger("job"))).reason == "overlap"


def test_the_place_of_a_replaced_run_goes_to_a_waiting_tick(monkeypatch):
    monkeypatch.setattr(crews, "MAX_RUNS_OF_FUNCTION", 1)
    replica, runner, _ = running(overlap="replace")
    put(replica, "job", overlap="replace", run_on="gpu")
    put(replica, "other", at(15))
    replica.advance(10)
    assert runner.take().job == "other"
