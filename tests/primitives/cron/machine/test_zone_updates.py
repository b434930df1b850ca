"""Tests that whole days keep their local time, and that jobs move to new rules of their zones (SAFETY 128)."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest

from tauraft.errors import InvalidCommand
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine.zone_updates import BATCH
from tauraft_primitives.cron.messages import (
    Declare,
    History,
    ListZones,
    NextTicks,
    Pause,
    Plan,
    Policy,
    Put,
    Schedule,
    UpdateZones,
    ZoneRules,
    micros,
)
from tauraft_primitives.cron.options import update_command
from tauraft_primitives.cron.specs import read_spec, read_zone
from tests.primitives.cron.jobs import START, done, rows
from tests.primitives.cron.stories import found, put
from tests.primitives.harness import Harness

BERLIN = ZoneInfo("Europe/Berlin")
PLACE = "America/Vancouver"
DAY_S = 86_400
SUMMER = datetime(2023, 7, 3, 9, tzinfo=BERLIN)  # ``START`` is in November, when this time is 08:00 and not 07:00 UTC


def rules(hours_west: int, version: str) -> ZoneRules:
    """Return rules by which ``PLACE`` has a fixed offset."""
    return ZoneRules(PLACE, read_zone(f"Etc/GMT+{hours_west}")[0], version)


def in_place(spec: str, zone: ZoneRules) -> Schedule:
    return replace(read_spec(spec, PLACE), zone=zone.rules, zone_version=zone.version)


def send(replica: Harness, command) -> None:
    done(replica.open(ttl_s=1e7).run(command))
    replica.advance(0.2)  # long enough for a walk through a few jobs, even if it restarts


def next_hour(replica: Harness, job: str = "job") -> int:
    return found(replica, job).next_at.hour


def local_times(start: datetime, count: int, spec: str = "@every 1d", **policy) -> list[str]:
    replica = Harness(Cron)
    put(replica, "job", spec, timezone="Europe/Berlin", start=start, **policy)
    return [f"{at.astimezone(BERLIN):%d %H:%M%z}" for at in replica.query(NextTicks("job", count))]


# ---- whole days ----


@pytest.mark.parametrize(
    ("day", "policy", "expected"),
    [
        ((3, 30), {}, ["30 02:30+0100", "31 03:00+0200", "01 02:30+0200"]),
        ((3, 30), {"gap": "skip"}, ["30 02:30+0100", "01 02:30+0200"]),
        ((10, 26), {}, ["26 02:30+0200", "27 02:30+0200", "28 02:30+0100"]),
        ((10, 26), {"repeat": "both"}, ["26 02:30+0200", "27 02:30+0200", "27 02:30+0100", "28 02:30+0100"]),
    ],
)
def test_whole_days_obey_gap_and_repeat(day, policy, expected):
    start = datetime(2024, *day, 2, 30, 0, 250_000, tzinfo=BERLIN)
    assert local_times(start, len(expected), **policy) == expected


def test_a_start_in_the_second_half_of_a_repeat_is_the_first_run():
    start = datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
    assert local_times(start, 2) == ["27 02:30+0100", "28 02:30+0100"]


def test_an_interval_with_part_of_a_day_keeps_its_length():
    assert local_times(datetime(2024, 3, 30, 9, tzinfo=BERLIN), 2, "@every 36h") == ["30 09:00+0100", "31 22:00+0200"]


def test_the_latest_of_many_missed_days_has_the_local_time():
    replica = Harness(Cron)
    put(replica, "job", "@every 2d", timezone="Europe/Berlin", start=SUMMER)
    replica.wall_ns += 100 * DAY_S * 10**9
    replica.advance(0)
    at = rows(replica)[-1].scheduled_at
    assert at == datetime(2024, 2, 22, 9, tzinfo=BERLIN)


def test_an_update_moves_whole_days_to_a_zone_that_the_cluster_has_not_seen():
    replica = Harness(Cron)
    put(replica, "job", "@every 1d", start=SUMMER)
    send(replica, update_command("job", {"timezone": BERLIN}))
    assert next_hour(replica) == 8


def test_a_declaration_that_adds_the_zone_of_its_start_does_not_repeat_the_day():
    replica, plan = Harness(Cron), Plan(start_us=micros(SUMMER))
    send(replica, Declare("job", read_spec("@every 1d"), plan=plan))
    replica.advance((datetime(2023, 11, 15, 7, 30, tzinfo=UTC) - START).total_seconds())
    for zone in (BERLIN, "UTC", BERLIN):  # a process of the previous release knows only UTC
        send(replica, Declare("job", read_spec("@every 1d", zone), plan=plan))
    replica.advance(DAY_S + 3_600)
    assert [f"{row.scheduled_at:%d %H}" for row in rows(replica)] == ["15 07", "16 08"]


# ---- the jobs of the previous release ----


@pytest.mark.parametrize("function", ["", "f"])
def test_whole_days_are_counted_in_utc_below_level_8(function):
    replica = Harness(Cron, level=7)
    put(replica, "job", "@every 1d", function=function, timezone="Europe/Berlin", start=SUMMER)
    assert next_hour(replica) == 7
    replica.raise_level(8)
    send(replica, UpdateZones())
    assert next_hour(replica) == 8


def test_the_cluster_asks_for_the_rules_that_an_old_interval_lacks():
    replica, schedule = Harness(Cron, level=7), replace(read_spec("@every 1d"), timezone="Europe/Berlin")
    send(replica, Put("job", schedule, plan=Plan("f", start_us=micros(SUMMER))))
    replica.raise_level(8)
    assert not replica.query(ListZones()).is_surveyed
    send(replica, UpdateZones())
    zones = replica.query(ListZones())
    assert (zones.versions, zones.is_surveyed, next_hour(replica)) == ((("Europe/Berlin", ""),), True, 7)
    send(replica, UpdateZones((ZoneRules("Europe/Berlin", *read_zone(BERLIN)),)))
    assert next_hour(replica) == 8


def test_old_jobs_all_get_the_newest_rules_that_any_of_them_has():
    replica = Harness(Cron, level=7)
    for job, zone in {"a": rules(8, "2025a"), "b": rules(7, "2026a"), "c": rules(9, "2024a")}.items():
        send(replica, Declare(job, in_place("0 9 * * *", zone)))
    replica.raise_level(8)
    send(replica, UpdateZones())
    assert [next_hour(replica, job) for job in "abc"] == [16] * 3


# ---- new rules ----


def test_older_rules_never_replace_newer_ones():
    replica, old = Harness(Cron), rules(8, "2025a")
    send(replica, Declare("job", in_place("0 9 * * *", old)))
    for command in (
        UpdateZones((rules(7, "2026a"),)),
        UpdateZones((old,)),
        UpdateZones((rules(8, "2026a"),)),
        Declare("job", in_place("0 9 * * *", old)),
        Declare("job", in_place("0 9 * * *", old), Policy(retries=1)),
    ):
        send(replica, command)
        assert next_hour(replica) == 16


def test_a_paused_job_resumes_with_the_new_rules():
    replica = Harness(Cron)
    send(replica, Put("job", in_place("0 9 * * *", rules(8, "2025a"))))
    for command in (Pause("job", True), UpdateZones((rules(7, "2026a"),)), Pause("job", False)):
        send(replica, command)
    assert next_hour(replica) == 16


def test_unreadable_rules_are_refused():
    replica = Harness(Cron)
    put(replica, "job", "@daily", timezone=PLACE)
    with pytest.raises(InvalidCommand, match="cannot be read"):
        send(replica, UpdateZones((ZoneRules(PLACE, b"TZif", "9999a"),)))


def test_jobs_move_in_batches_and_keep_their_rules_until_their_turn():
    replica = Harness(Cron)
    session, jobs = replica.open(), [f"{number:03}" for number in range(BATCH + 1)]
    for job in jobs:
        done(session.run(Put(job, in_place("0 9 * * *", rules(8, "2025a")), plan=Plan("f"))))
    for hours_west, version in ((7, "2026a"), (6, "2026b")):
        done(session.run(UpdateZones((rules(hours_west, version),))))
        replica.advance(0)
        assert [replica.query(NextTicks(job))[0].hour for job in jobs[-2:]] == [9 + hours_west, 17]
    replica.restore()
    replica.advance(1)
    assert {next_hour(replica, job) for job in jobs} == {15}
    assert not replica.fsm(Cron).old_zones


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize("spec", ["0 9 * * *", "@every 1d"])
@pytest.mark.parametrize("seed", range(3))
def test_each_day_has_one_run_whenever_the_rules_change(spec, seed):
    """The changes arrive between 14:00 and 20:00 UTC, in which all the rules put the job's time."""
    random, replica = Random(seed), Harness(Cron, level=7)
    plan = Plan("f" if seed % 2 else "", start_us=micros(datetime(2023, 7, 1, 16, tzinfo=UTC)))
    send(replica, Put("job", in_place(spec, rules(8, "2000")), plan=plan))
    replica.raise_level(8)
    first = datetime(2023, 11, 15, 14, tzinfo=UTC)
    for day in range(12):
        for hours in sorted(random.uniform(0, 6) for _ in range(3)):
            replica.advance(max(0, micros(first + timedelta(day, hours=hours)) / 1e6 - replica.wall_ns / 1e9))
            name = random.choice(("Etc/GMT+7", "Etc/GMT+9", "America/Denver", "America/Anchorage"))
            send(replica, UpdateZones((ZoneRules(PLACE, read_zone(name)[0], str(replica.wall_ns * 2)),)))
    replica.advance(7 * 3_600)
    assert [row.scheduled_at.day for row in rows(replica)] == list(range(15, 27))


def test_a_run_that_new_rules_put_into_the_past_is_not_skipped():
    replica = Harness(Cron)
    send(replica, Declare("job", in_place("0 9 * * *", rules(8, "2025a")), Policy(misfire="skip")))
    replica.advance(found(replica, "job").next_at.timestamp() - replica.machine.state.wall_ns / 1e9 - 1_800)
    send(replica, UpdateZones((rules(7, "2026a"),)))
    (tick,) = replica.query(History("job"))
    assert (tick.scheduled_at.hour, tick.state) == (16, "FIRED")
