"""A tick does not begin after its grace, however that time has passed. Covers: SAFETY 122."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft.types import NOBODY
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine.graces import MAX_STALE
from tauraft_primitives.cron.messages import Limits, Register, Take
from tests.primitives.cron.jobs import START, Runner, declare, done, states
from tests.primitives.cron.stories import begin, delay_timers, put
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed


def reminders(count, grace=20):
    replica = Harness(Cron)
    for number in range(count):
        put(replica, str(number), START + timedelta(seconds=10), grace=grace)
    return replica


def outage(replica, seconds):
    replica.advance(0, wall_seconds=seconds)


def worker(replica, concurrency=None):
    runner = Runner(replica, "other")
    done(runner.session.run(Register(("f",), NOBODY, limits=(Limits("f", concurrency),))))
    return runner


def count_runs(runner):
    runs = 0
    while runner.has_one:
        assigned, begun = begin(runner)
        if begun is not None:
            runner.finish(assigned)
            runs += 1
    return runs


@pytest.mark.parametrize("concurrency", [None, 1])
@pytest.mark.parametrize(("seconds", "expected"), [(19, 3), (21, 0)])
def test_no_tick_begins_after_its_grace_has_passed_in_an_outage(seconds, expected, concurrency):
    replica = reminders(3)
    replica.advance(10)
    outage(replica, seconds)
    assert count_runs(worker(replica, concurrency)) == expected
    assert states(replica, "2") == ["OK" if expected else "SKIPPED misfire"]


def test_a_batch_begins_no_stale_tick():
    replica = reminders(1)
    replica.advance(10)
    outage(replica, 21)
    session = replica.open()
    done(session.run(Register(("f",))))
    assert done(session.run(Take(10))) == ()


def test_a_stale_tick_for_all_processes_is_skipped():
    replica = Harness(Cron)
    declare(replica, START + timedelta(seconds=10), run_on="all", grace=20)
    replica.advance(10)
    outage(replica, 21)
    assert not Runner(replica, "job").has_one
    assert states(replica) == ["SKIPPED misfire"]


@pytest.mark.parametrize(("seconds", "expected"), [(24, 1), (26, 0)])
def test_an_assigned_tick_has_five_more_seconds_to_begin(seconds, expected):
    replica = reminders(1)
    runner = worker(replica)
    replica.advance(10)
    outage(replica, seconds)
    assert count_runs(runner) == expected


def test_one_command_skips_only_a_batch_of_stale_ticks():
    replica = reminders(2 * MAX_STALE)
    replica.advance(11)
    outage(replica, 60)
    runner = worker(replica)
    assert len(replica.fsm(Cron).ended) == MAX_STALE
    assert (count_runs(runner), len(replica.fsm(Cron).ended)) == (0, 2 * MAX_STALE)


def test_a_stale_tick_does_not_keep_out_the_next_one():
    replica = Harness(Cron)
    declare(replica, misfire="earliest", grace=5)
    replica.advance(10)
    outage(replica, 12)
    assert states(replica) == ["SKIPPED misfire", "FIRED"]


def test_a_tick_that_waited_for_its_turn_runs_after_an_outage():
    replica = reminders(3)
    first = worker(replica, 1)
    replica.advance(10)
    first.session.end()
    outage(replica, 3_600)
    assert count_runs(worker(replica, 1)) == 3


def test_a_tick_waits_for_its_turn_if_a_process_arrives_within_its_grace():
    replica = reminders(3)
    replica.advance(15)
    runner = worker(replica, 1)
    running, _ = begin(runner)
    replica.advance(100)
    runner.finish(running)
    assert count_runs(runner) == 2


@pytest.mark.parametrize(("delays_s", "expected"), [((0.5, 3, 6), 3), ((2, 4, 6), 0), ((0.5, 3, 8), 2)])
def test_a_burst_uses_up_no_grace_unless_it_begins_late_or_is_interrupted(delays_s, expected, monkeypatch):
    delay_timers(monkeypatch, dict(zip("012", delays_s, strict=True)))
    replica = reminders(3, grace=0.1)
    runner = worker(replica, 1)
    replica.advance(20)
    assert count_runs(runner) == expected
