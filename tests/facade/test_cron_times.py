"""Tests what a process does for the times of jobs: the zone of a start, a start in the present, and its tzdata."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from io import BytesIO
from zoneinfo import ZoneInfo

import pytest
from dateutil import tz

import tauraft
from tauraft.testing import MemoryCluster
from tauraft_primitives.cron import _blocking_tzdata_updates
from tauraft_primitives.cron.messages import ListZones, Plan, Put
from tauraft_primitives.cron.specs import read_spec, read_zone
from tests.polling import wait_until

BERLIN = ZoneInfo("Europe/Berlin")
MONDAY = datetime(2041, 3, 4, 9, tzinfo=BERLIN)
HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    ("spec", "options", "zone"),
    [
        (timedelta(weeks=2), {"start": MONDAY}, "Europe/Berlin"),
        (timedelta(weeks=2), {"start": MONDAY, "timezone": "UTC"}, "UTC"),
        (timedelta(weeks=2), {"start": MONDAY.astimezone(timezone(HOUR, "CET"))}, "UTC"),
        ("@every 6h", {"start": MONDAY}, "UTC"),
        ("@daily", {"start": MONDAY}, "UTC"),
    ],
)
def test_only_whole_days_without_a_timezone_take_the_zone_of_their_start(spec, options, zone):
    with MemoryCluster() as cluster:
        cluster.cron(spec, name="declared", **options)(print)
        cluster.schedules.put("stored", spec, **options)
        assert [job.timezone for job in cluster.schedules.list()] == [zone, zone]


def test_a_start_in_a_zone_without_a_name_needs_a_timezone():
    start = MONDAY.replace(tzinfo=ZoneInfo.from_file(BytesIO(read_zone(BERLIN)[0])))
    with pytest.raises(tauraft.InvalidSpec, match="so pass timezone"):
        read_spec("@every 1d", start=start)


@pytest.mark.parametrize(
    ("spec", "earlier", "delay", "is_kept"),
    [
        pytest.param("@every 1h", HOUR / 2, timedelta(), True, id="now"),
        pytest.param("@every 1h", HOUR / 2, timedelta(seconds=50), False, id="soon"),
        pytest.param("@every 1h", -timedelta(seconds=40), timedelta(seconds=50), True, id="soon again"),
        pytest.param("@every 1h", HOUR / 2, HOUR, False, id="a later start"),
        pytest.param("@every 1h", HOUR / 2, -HOUR / 4, False, id="a fixed start in the past"),
        pytest.param("@every 1h", -HOUR / 2, timedelta(), False, id="an earlier start"),
        pytest.param("@every 2h", HOUR / 2, timedelta(), False, id="another interval"),
    ],
)
def test_a_declared_start_in_the_present_does_not_postpone_an_interval(spec, earlier, delay, is_kept, caplog):
    """Covers: SAFETY 129."""
    now = datetime.now(UTC)
    with MemoryCluster() as cluster:
        cluster.schedules.put("job", "@every 1h", start=now - earlier)
        cluster.cron(spec, name="job", start=now + delay)(print)
        assert cluster.schedules.get("job").start == (now - earlier if is_kept else now + delay)
    assert ("changed the declaration" in caplog.text) != is_kept


def test_a_start_in_a_zone_without_a_name_is_refused_with_advice(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(time, "daylight", 1)
        patch.setattr(time, "altzone", time.timezone - 3_600)
        zone = tz.tzlocal()
    with pytest.raises(tauraft.InvalidSpec, match="so pass timezone"):
        read_spec(timedelta(days=1), None, datetime(2026, 1, 5, 9, tzinfo=zone))


def outdated() -> Put:
    """Return a schedule for 09:00 in Tokyo, with old rules that put it at 05:00 instead of 00:00 UTC."""
    schedule = replace(read_spec("0 9 * * *", "Asia/Tokyo"), zone=read_zone("Asia/Dubai")[0], zone_version="1999a")
    return Put("job", schedule, plan=Plan("remind"))


def test_a_process_that_runs_jobs_sends_its_newer_rules():
    """Covers: SAFETY 128."""
    with MemoryCluster() as cluster:
        assert cluster.submit(outdated()).next_at.hour == 5
        cluster.cron(None, name="other")(print)
        cluster.advance(1)
        assert cluster.schedules.get("job").next_at.hour == 0


def test_a_process_sends_its_rules_once_the_cluster_accepts_them(monkeypatch):
    def refuse_once():
        monkeypatch.setattr(_blocking_tzdata_updates, "ListZones", ListZones)
        raise tauraft.Unavailable("there was no answer in time")

    monkeypatch.setattr(_blocking_tzdata_updates, "ListZones", refuse_once)
    monkeypatch.setattr(_blocking_tzdata_updates, "FIRST_RETRY_S", 0.01)
    with tauraft.Cluster("/raft/zones", storage="memory") as cluster:
        cluster.submit(outdated())
        cluster.cron(None, name="remind")(print)
        wait_until(lambda: cluster.schedules.get("job").next_at.hour == 0)
