"""Tests what the cron state machine does with the ticks that were missed in an outage. Covers: SAFETY 106."""

from __future__ import annotations

import pytest

from tauraft.protocol.system import CatchUp, Tick
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.timers.old_logs.present import BUNDLED
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import firing
from tauraft_plugins.cron.machine.due import MAX_CAUGHT_UP, MAX_SKIPPED_ROWS, MISSED_OF_ALL
from tauraft_plugins.cron.machine.tables import CROSSES_GAPS
from tauraft_primitives.cron.messages import Declare, Pause, Plan, Policy, Put
from tauraft_primitives.cron.specs import read_spec
from tests.primitives.cron.jobs import START, Runner, declare, done, offsets, rows, states
from tests.primitives.harness import SECOND_NS, Harness

pytestmark = pytest.mark.untimed
MANY_JOBS = MISSED_OF_ALL // MAX_SKIPPED_ROWS + 1


def jump(replica: Harness, seconds: float) -> None:
    replica.advance(0, wall_seconds=seconds)


def beside_other_jobs(count: int, level: int = levels.NEWEST) -> Harness:
    replica = Harness(Cron, level=level)
    session, rare = replica.open(), read_spec("@every 3000d")
    for number in range(count):
        done(session.run(Declare(f"other-{number}", rare, Policy(run_on="any"))))
    return replica


def fired(replica: Harness) -> list[float]:
    return [(at - START).total_seconds() for _, at in replica.fsm(Cron).pending.under("job")]


@pytest.mark.parametrize("others", [0, MANY_JOBS])
@pytest.mark.parametrize(("misfire", "expected"), [("all", [49_980, 49_990, 50_000]), ("earliest", [49_980])])
def test_the_ticks_within_their_grace_run_after_a_long_outage(misfire: str, expected: list[int], others: int) -> None:
    replica = beside_other_jobs(others)
    declare(replica, misfire=misfire, grace=25)
    jump(replica, 50_001)
    assert fired(replica) == expected


@pytest.mark.parametrize("missed", [2, MAX_SKIPPED_ROWS + 1, 3 * MAX_SKIPPED_ROWS, MAX_CAUGHT_UP + 5])
def test_many_jobs_make_up_their_ticks_in_portions(missed: int) -> None:
    replica = beside_other_jobs(MANY_JOBS)
    declare(replica, misfire="all")
    runner = Runner(replica, "job")
    jump(replica, 10 * missed)
    assert len(rows(replica)) <= MAX_SKIPPED_ROWS
    replica.advance(0.001)
    made_up = min(missed, MAX_CAUGHT_UP)
    assert [(runner.take().scheduled_at - START).total_seconds(), *fired(replica)] == list(
        range(10, 10 * made_up + 1, 10)
    )
    skipped = [row for row in rows(replica) if row.state == "SKIPPED"]
    assert [(row.until - row.scheduled_at).total_seconds() for row in skipped] == [40] * (missed > made_up)


@pytest.mark.parametrize(
    ("others", "missed", "level", "expected"),
    [
        (0, 100, CROSSES_GAPS, MAX_SKIPPED_ROWS + 2),
        (MANY_JOBS, 100, CROSSES_GAPS, 2),
        (MANY_JOBS, MAX_SKIPPED_ROWS, CROSSES_GAPS, MAX_SKIPPED_ROWS),
        (MANY_JOBS, 100, CROSSES_GAPS - 1, MAX_SKIPPED_ROWS + 2),
    ],
)
def test_only_a_long_series_among_many_jobs_shares_one_row(others: int, missed: int, level: int, expected: int) -> None:
    replica = beside_other_jobs(others, level)
    declare(replica)
    jump(replica, 10 * missed)
    history = rows(replica)
    assert (len(history), fired(replica)) == (expected, [10 * missed])
    ends = [((row.until or row.scheduled_at) - START).total_seconds() for row in history]
    assert offsets(replica) == [10, *(end + 10 for end in ends[:-1])], "the rows must cover every tick once"


@pytest.mark.parametrize(("schedules", "expected"), [(2, 6), (3, 2)])
def test_a_few_skipped_ticks_share_a_row_if_their_outcomes_would_be_dropped(
    schedules: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(firing, "MAX_NOTICES", 10)
    replica = beside_other_jobs(3)
    for number in range(schedules):
        done(replica.open().run(Put(str(number), read_spec("@every 10s", "UTC"), plan=Plan(function="sync"))))
    jump(replica, 60)
    assert len(rows(replica, "0")) == expected


@pytest.mark.parametrize("change", ["pause", "new schedule"])
def test_a_command_that_overtakes_an_overdue_timer_loses_no_tick(change: str) -> None:
    replica = Harness(Cron)
    declare(replica)
    replica.system(CatchUp(replica.wall_ns + 25 * SECOND_NS, BUNDLED))
    if change == "pause":
        done(replica.open().run(Pause("job", True)))
    else:
        declare(replica, "@every 1h")
    assert offsets(replica) == [10, 20]


def test_no_timer_fires_in_the_entry_that_logs_the_present() -> None:
    replica = Harness(Cron, level=levels.CATCHES_UP)
    declare(replica, misfire="skip")
    replica.wall_ns += 10 * SECOND_NS
    replica.system(CatchUp(replica.wall_ns + 8 * SECOND_NS, BUNDLED))
    replica.system(Tick())
    assert states(replica) == ["SKIPPED misfire"]


def cut_off_run(late_s: float, level: int = levels.NEWEST, **policy: str) -> Harness:
    """Let a daily job's tick come ``late_s`` late, and end the session of the previous day's run only afterwards."""
    replica = Harness(Cron, level=level)
    declare(replica, "@every 24h", **policy)
    dead = Runner(replica, "job")
    replica.advance(replica.fsm(Cron).stands["job"].next_us / 1e6 - START.timestamp())
    dead.take()
    jump(replica, 86_400 + late_s)
    other = Runner(replica, "job")
    assert not other.has_one, "two runs overlap"
    dead.session.end()
    while other.has_one:
        other.run()
    return replica


@pytest.mark.parametrize(("delivery", "first"), [("at_most_once", "LOST the runner was lost"), ("at_least_once", "OK")])
@pytest.mark.parametrize("misfire", ["latest", "earliest", "all"])
def test_a_missed_tick_waits_for_a_run_that_died_in_the_outage(misfire: str, delivery: str, first: str) -> None:
    assert states(cut_off_run(3_600, misfire=misfire, delivery=delivery)) == [first, "OK"]


@pytest.mark.parametrize(("late_s", "level"), [(firing.OUTAGE_US / 1e6 - 1, CROSSES_GAPS), (3_600, CROSSES_GAPS - 1)])
def test_older_levels_skip_a_tick_for_a_dead_run(late_s: float, level: int) -> None:
    assert sorted(states(cut_off_run(late_s, level))) == ["OK", "SKIPPED overlap"]
