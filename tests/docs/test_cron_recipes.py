"""Tests the advice about intervals in the pages on cron."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

import tauraft
from tests.docs.recipes import load_recipe

BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture
def cluster() -> Iterator[tauraft.Cluster]:
    with tauraft.Cluster("/raft/intervals", storage="memory") as cluster:
        yield cluster


def test_the_payroll_runs_on_every_second_monday_at_nine(cluster: tauraft.Cluster) -> None:
    load_recipe("reference/cron-details.md", "def payroll", cluster=cluster)
    ticks = [at.astimezone(BERLIN) for at in cluster.schedules.next("payroll", 30)]
    assert {(tick.weekday(), tick.hour) for tick in ticks} == {(0, 9)}
    assert {later.date() - earlier.date() for earlier, later in pairwise(ticks)} == {timedelta(weeks=2)}


def test_put_obeys_each_new_start_of_an_interval(cluster: tauraft.Cluster) -> None:
    def next_run(start: datetime) -> datetime | None:
        return cluster.schedules.put("report", "@every 1h", function="report", start=start).next_at

    first_start = datetime.now(UTC).replace(microsecond=0) - timedelta(minutes=30)
    assert next_run(first_start) == next_run(first_start) == first_start + timedelta(hours=1)
    assert next_run(first_start + timedelta(minutes=20)) == first_start + timedelta(minutes=80)
