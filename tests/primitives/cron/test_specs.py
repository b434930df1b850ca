"""Tests schedule specs as people type them: a variant either means the same as its clean form, or is refused."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

import pytest
from dateutil import tz

from tauraft.errors import InvalidSpec
from tauraft_primitives.cron.specs import _warn_once, read_spec


@pytest.mark.parametrize(
    ("typed", "clean"),
    [
        ("0 3 * * Monday", "0 3 * * 1"),
        ("0 3 * * mon-Friday", "0 3 * * 1-5"),
        ("0 3 1 January,jul *", "0 3 1 1,7 *"),
        ("0 0 3 * * Sunday#2", "0 0 3 * * 0#2"),
        ('"0 3 * * *"\r\n', "0 3 * * *"),
        ("0 3-3/2 * * *", "0 3 * * *"),
        ("@Hourly", "@hourly"),
        ("@Every 5s", "@every 5s"),
        ("@every 5 minutes", "@every 5m"),
        ("@every 1h 30min", "@every 90m"),
        ("@every 2 weeks", "@every 14d"),
        ("0 9 * * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * MON-SUN", "0 9 * * 0-6"),
        ("0 9 * * FRI-MON,wed", "0 9 * * 5,6,0,1,3"),
        ("0 9 * * 5-1/2", "0 9 * * 5,0"),
        ("0 9 1 NOV-FEB *", "0 9 1 11,12,1,2 *"),
        ("0 9 * Sept Tues,Thurs", "0 9 * 9 2,4"),
        ("0 9 * April FRIL", "0 9 * 4 5L"),
        ("0 9 ? * 1", "0 9 * * 1"),
        ("0 15 10 ? * MON-FRI", "15 10 * * 1-5"),
        ("0 15 10 L * ? *", "15 10 L * *"),
        ("cron(0 12 * * ? *)", "0 12 * * *"),
        ("0/15 12 ? * FRI#2 *", "0,15,30,45 12 * * 5#2"),
        ("rate(5 minutes)", "@every 5m"),
        ("0 0 * */12 */7", "0 0 * 1 0"),
        ("0 9 */100,1-7 * MON", "0 9 */31,1-7 * 1"),
    ],
)
def test_alternative_spellings_parse_like_the_canonical_spec(typed: str, clean: str) -> None:
    assert replace(read_spec(typed), text=clean) == read_spec(clean)


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("0 22-2 * * *", "the hour 22-2 goes backwards"),
        ("0 3 * * SAT, SUN", "there is a space inside one of its fields"),
        ("0 3 * * * 2027", "a cron line has no year"),
        ("0 3 * * Mondy", "the day-of-week Mondy is invalid"),
        ("0 61 3 * * *", "the minute 61 is invalid"),
        ("@every 5", "expected a form like '@every 30s'"),
        ("@every5s", "expected a form like '@every 30s'"),
        ("@every s", "expected a form like '@every 30s'"),
        ("@every 3 months", "months and years vary in length"),
        ("*/90 * * * *", "'@every 90m'"),
        ("0/90 * * * * *", "'@every 90s'"),
        ("0 0-23/48 * * *", "'@every 48h'"),
        ("0 0 */45 * *", "'@every 45d'"),
        ("0 0 * * */14", "'@every 14d'"),
        ("0 3 * * * /usr/bin/backup", "'/usr/bin/backup' looks like the command"),
        ("0 3 * * * root run-parts --report", "'root run-parts --report' looks like the command"),
        ("0 3 * * * monitor.sh --all", "'monitor.sh --all' looks like the command"),
        ("@daily backup.sh", "looks like the command"),
        ("0 3 * * * # nightly", "cannot have a comment"),
        ("CRON_TZ=Europe/Berlin 0 3 * * *", "pass the zone as timezone"),
        ("TZ=UTC @daily", "pass the zone as timezone"),
        ("0 3 * * * Europe/Berlin", "pass the zone as timezone"),
        ("0 0 12 ? * 2-6", "1 is Sunday in Quartz"),
        ("cron(0 12 ? * 6L *)", "1 is Sunday in Quartz"),
        ("0 0 12 * * ? 2030", "a cron line has no year"),
        ("0 0 12 15W * ?", "nearest weekday"),
        ("0 0 12 L-2 * ?", "offset from the last day"),
        ("H/15 H(0-7) * * *", "pass jitter"),
        ("Mon..Fri *-*-* 09:00:00", "systemd"),
        ("*:0/15", "systemd"),
        ("daily", "'@daily'"),
        ("cron[hour='3']", "APScheduler"),
        ("0 3 last * *", "is written L"),
        ("09:30", "the minute and then the hour"),
        ("5m", "'@every 5m'"),
        ("every 5 minutes", "'@every 5m'"),
        ("0 9 * * 1\u20135", "not ASCII"),
        ("0 24 * * *", "its values are 0 to 23"),
        ("* * * *", "has 4 fields"),
        ("2030-01-31 09:00", "has no time zone"),
        ("2030-02-31T09:00Z", "expected ISO 8601"),
    ],
)
def test_an_invalid_or_ambiguous_spec_is_refused_with_the_reason(typed: str, said: str) -> None:
    with pytest.raises(InvalidSpec, match=said):
        read_spec(typed)


@pytest.mark.parametrize(("typed", "hours"), [("*/60 * * * *", tuple(range(24))), ("0 */24 * * *", (0,))])
def test_a_step_as_large_as_its_field_is_accepted(typed: str, hours: tuple[int, ...]) -> None:
    calendar = read_spec(typed).calendar
    assert calendar is not None
    assert (calendar.minutes, calendar.hours) == ((0,), hours)


@pytest.mark.parametrize(
    "spec",
    [datetime(2030, 7, 1, 9, 0, 0, 5, ZoneInfo("Asia/Tokyo")), "2030-07-01 09:00Z", timedelta(seconds=1.5), "@daily"],
)
def test_a_stored_schedule_parses_to_itself(spec: object) -> None:
    stored = read_spec(spec, ZoneInfo("Europe/Berlin"))
    assert read_spec(stored.text, stored.timezone) == stored


@pytest.mark.parametrize(
    ("typed", "name"),
    [
        (ZoneInfo("Europe/Berlin"), "Europe/Berlin"),
        (tz.gettz("America/New_York"), "America/New_York"),
        (UTC, "UTC"),
        (tz.UTC, "UTC"),
        (timezone(timedelta(hours=2)), "Etc/GMT-2"),
        ("utc", "UTC"),
        ("america/new york\r\n", "America/New_York"),
        ("EST", "EST"),
    ],
)
def test_a_time_zone_is_stored_by_its_iana_name(typed: str | tzinfo, name: str) -> None:
    assert read_spec("@daily", typed) == read_spec("@daily", name)
    assert read_spec("@daily", typed).timezone == name


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("PST", "abbreviation.*America/Los_Angeles"),
        ("est", "abbreviation.*America/New_York"),
        ("UTC+2", "'Etc/GMT-2' for this offset"),
        ("+05:30", "an offset ignores daylight saving time"),
        ("Berlin", "did you mean 'Europe/Berlin'"),
        ("local", "different local times"),
        (timezone(timedelta(hours=2), "CEST"), "does not say which place"),
        (timezone(timedelta(hours=5, minutes=30)), "fixed offset"),
    ],
)
def test_a_time_zone_that_names_no_place_is_refused_and_the_error_says_why(typed: str | tzinfo, said: str) -> None:
    with pytest.raises(InvalidSpec, match=said) as caught:
        read_spec("@daily", typed)
    assert caught.value.field == "timezone"


@pytest.mark.parametrize(
    "spec", ["* * * * * */30", "* * * * * 0/15", "* * * * * 15,45", "0 9 1 * * 30", "0 9 * * MON 0"]
)
def test_a_refused_expression_with_the_seconds_last_is_shown_in_the_right_order(spec: str) -> None:
    rest, seconds = spec.rsplit(" ", 1)
    with pytest.raises(InvalidSpec) as raised:
        read_spec(spec)
    assert f"write '{seconds} {rest}'" in str(raised.value)
    assert "@every" not in str(raised.value)


@pytest.mark.parametrize("spec", ["0 0 25 * * *", "* * * * * 99", "0 9 * * */14", "0 0 9 ? * 1"])
def test_other_mistakes_are_not_blamed_on_the_place_of_the_seconds(spec: str) -> None:
    with pytest.raises(InvalidSpec) as raised:
        read_spec(spec)
    assert "croniter" not in str(raised.value)


@pytest.mark.parametrize(
    ("spec", "warnings"),
    [
        ("* * * * * */5", 1),
        ("*/5 * * * * 0", 1),
        ("30 9 * * 1-5 0", 1),
        ("*/5 * * * * SUN", 0),
        ("0 0 3 * * 0", 0),
        ("0 0 * * * 1-5", 0),
        ("* * 9-16 * * */2", 0),
        ("* * * * */2", 0),
    ],
)
def test_a_valid_expression_warns_once_if_it_seems_to_have_the_seconds_last(
    spec: str, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    _warn_once.cache_clear()
    assert read_spec(spec) == read_spec(spec)
    assert caplog.text.count("croniter") == warnings
