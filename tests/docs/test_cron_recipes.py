"""Tests the advice about intervals in the pages on cron."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest

import tauraft
from tauraft_plugins.cron.machine.calendar import micros, moment, next_tick
from tauraft_primitives.cron.specs import read_spec
from tests.docs.recipes import load_recipe

BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture
def cluster() -> Iterator[tauraft.Cluster]:
    with tauraft.Cluster("/raft/intervals", storage="memory") as cluster:
        yield cluster


def local_ticks(spec: str | timedelta, timezone: str) -> Iterator[datetime]:
    """Yield the ticks of a year that includes both changes of the clocks, and a calendar week with the number 53."""
    schedule = read_spec(spec, timezone)
    at_us = micros(datetime(2026, 12, 1, tzinfo=UTC))
    while (at_us := next_tick(schedule, at_us) or 0) < micros(datetime(2027, 12, 1, tzinfo=UTC)):
        yield moment(at_us).astimezone(BERLIN)


def test_an_interval_ignores_its_time_zone() -> None:
    ticks = list(local_ticks(timedelta(weeks=2), "Europe/Berlin"))
    assert ticks == list(local_ticks(timedelta(weeks=2), "UTC"))
    assert {tick.hour for tick in ticks} == {1, 2}


def test_the_weekly_job_works_on_every_second_monday_at_nine(cluster: tauraft.Cluster) -> None:
    days: list[date] = []
    page = load_recipe("reference/cron-details.md", "def payroll", cluster=cluster, print=days.append)
    job = cluster.schedules.get("payroll")
    assert job is not None
    for tick in local_ticks(job.spec, job.timezone):
        assert (tick.weekday(), tick.hour) == (0, 9)
        page.payroll(SimpleNamespace(scheduled_at=tick.astimezone(UTC)))
    assert [later - earlier for earlier, later in pairwise(days)] == [timedelta(weeks=2)] * 25


def test_only_a_fixed_start_keeps_the_next_run_of_an_interval(cluster: tauraft.Cluster) -> None:
    def next_run(start: datetime) -> datetime | None:
        return cluster.schedules.put("report", "@every 1h", function="report", start=start).next_at

    first_start = datetime.now(UTC).replace(microsecond=0) - timedelta(minutes=30)
    assert next_run(first_start) == next_run(first_start) == first_start + timedelta(hours=1)
    assert next_run(first_start + timedelta(minutes=20)) == first_start + timedelta(minutes=80)
