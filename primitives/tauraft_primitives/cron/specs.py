"""Parses schedule specs: cron expressions of 5 or 6 fields, aliases such as ``@daily``, ``@every 30s``, and datetimes.

Parsing happens in the caller's process, so that an error names the wrong field before anything is sent and replicas
never have to parse a spec. Cron expressions are parsed by *cronsim*, after ``dialects`` has rewritten the forms of
other schedulers. Time zone rules come from the *tzdata* package, never from the operating system.
"""

from __future__ import annotations

import logging
import re
from datetime import datetime, timedelta
from functools import lru_cache
from importlib import import_module
from importlib.resources import files
from string import ascii_letters
from typing import Any, Final

from tauraft.errors import InvalidSpec
from tauraft.fsm.checks import check_name
from tauraft.handle import clean_text, parse_seconds
from tauraft_primitives.cron.dialects import (
    Unreadable,
    seems_to_end_in_seconds,
    standard_line,
    why_invalid,
    why_trailing,
    with_seconds_first,
)
from tauraft_primitives.cron.messages import (
    LAST,
    LAST_WEEKDAY,
    SECOND_US,
    Calendar,
    Schedule,
    is_whole_days,
    micros,
)
from tauraft_primitives.cron.zone_names import zone_name

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread

ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


def read_spec(spec: object, timezone: object = None, start: datetime | None = None) -> Schedule:
    """Parse a spec and a time zone, which is a name or a ``tzinfo``, into a ``Schedule``.

    Without ``timezone``, an interval of whole days has the zone of ``start``, and anything else is in UTC.

    Parsing the ``text`` and ``timezone`` of the result gives the same result again. Raises ``InvalidSpec``, whose
    ``field`` names the invalid part, or ``TypeError``.
    """
    name = "UTC" if timezone is None else _zone_name(timezone)
    if isinstance(spec, datetime):
        return _single_run(spec, name)
    if isinstance(spec, timedelta):
        if spec < timedelta(seconds=1):
            raise _invalid("every", f"the shortest interval is 1 s, got {spec.total_seconds():g} s")
        spec = f"@every {spec.total_seconds():f}".rstrip("0").rstrip(".") + "s"
    if not isinstance(spec, str):
        raise TypeError(f"spec must be a str, a datetime or a timedelta, not {type(spec).__name__}")
    check_name(spec, "spec")
    text = clean_text(spec)
    if every := as_interval(text):
        if not is_whole_days(every_us := _interval(every)):
            return Schedule(text, every_us=every_us, timezone=name)
        name = _zone_of_start(start) if timezone is None else name
        rules, version = read_zone(name)
        return Schedule(text, every_us=every_us, timezone=name, zone=rules, zone_version=version)
    if moment := re.fullmatch(r"(?:at\()?(\d{4}-\d\d-\d\d[^)]*)\)?", text):  # at(...) is from AWS
        return _single_run(_moment(moment[1]), name)
    calendar = _calendar(_alias(text) if text.startswith("@") else text)
    rules, version = read_zone(name)
    return Schedule(text, calendar=calendar, timezone=name, zone=rules, zone_version=version)


def as_interval(text: str) -> str | None:
    """Return a schedule's text in the form "@every ...", or None if it is no interval."""
    if rate := re.fullmatch(r"rate ?\((.*)\)", text, re.IGNORECASE):  # from AWS
        return f"@every {rate[1].strip()}"
    return text if text.lower().startswith("@every") else None


def ignores_zone(text: str) -> bool:
    """Return whether a schedule's text is an interval that does not consist of whole days."""
    every = as_interval(text)
    try:
        return every is not None and not is_whole_days(_interval(every))
    except InvalidSpec:  # an earlier release may have stored it
        return True


def read_zone(timezone: object) -> tuple[bytes, str]:
    """Return a time zone's TZif data and the tzdata release that it comes from.

    Both are empty for UTC. Raises ``InvalidSpec`` for an unknown zone, and ``TypeError`` for the wrong type.
    """
    name = _zone_name(timezone)
    return (b"", "") if name == "UTC" else _rules(name)


def tzdata_version() -> str:
    """Return the release of the time zone database that this process has, such as "2026a"."""
    return str(import_module("tzdata").IANA_VERSION)


def _zone_of_start(start: datetime | None) -> str:
    zone = start.tzinfo if isinstance(start, datetime) else None
    if zone is None or zone.utcoffset(None) is not None:
        return "UTC"  # at a fixed offset, each day has 24 hours
    try:
        return zone_name(zone)
    except ValueError as error:
        message = f"an interval of whole days keeps the local time of its start, so pass timezone, because {error}"
        raise _invalid("timezone", message, option="start") from None


def _zone_name(timezone: object) -> str:
    try:
        return zone_name(timezone)
    except ValueError as error:
        raise _invalid("timezone", str(error), option="timezone") from None


@lru_cache(maxsize=256)
def _rules(timezone: str) -> tuple[bytes, str]:
    data = files("tzdata").joinpath("zoneinfo", *timezone.split("/")).read_bytes()
    return data, tzdata_version()


def _single_run(at: datetime, timezone: str) -> Schedule:
    if at.utcoffset() is None:
        raise _invalid(
            "spec", f"{at.isoformat()} has no time zone: pass one, for example tzinfo=UTC, or Z or +02:00 in a string"
        )
    return Schedule(at.isoformat(), at_us=micros(at), timezone=timezone)


def _moment(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        raise _invalid(
            "spec", f"invalid time {text!r}: expected ISO 8601 with an offset, like '2030-01-31T09:00:00+01:00'"
        ) from None


def _alias(text: str) -> str:
    alias, *rest = text.split()
    if alias.lower() == "@reboot":
        raise _invalid("spec", "@reboot is not supported: call the function when the process starts instead")
    if alias.lower() not in ALIASES:
        raise _invalid("spec", f"unknown schedule {text!r}: expected one of {', '.join(ALIASES)}, @every 30s")
    if rest:
        raise _invalid("spec", f"invalid schedule {text!r}: {why_trailing(rest)}")
    return ALIASES[alias.lower()]


def _interval(text: str) -> int:
    try:
        if text[-1] not in ascii_letters or not text[len("@every")].isspace():
            raise ValueError("expected a space after @every and a unit after the number")
        interval = round(parse_seconds(text[len("@every") :]) * SECOND_US)
    except ValueError, OverflowError, IndexError:
        if re.search(r"[\d ](mo|month|y|yr|year)s?$", text, re.IGNORECASE) or re.search(r"[\d ]M(?![A-Za-z])", text):
            raise _invalid(
                "every",
                f"invalid interval {text!r}: months and years vary in length; use a cron expression, such as "
                "'0 0 1 */3 *' for every third month. Minutes are written with a small m",
            ) from None
        raise _invalid(
            "every", f"invalid interval {text!r}: expected a form like '@every 30s', '@every 1h30m' or '@every 1d'"
        ) from None
    if interval < SECOND_US:
        raise _invalid("every", f"the shortest interval is 1 s, got {text!r}")
    return interval


def _calendar(line: str) -> Calendar:
    try:
        calendar = _parse(line)
    except Unreadable as error:
        raise _invalid(error.field, f"invalid cron expression {line!r}: {error}{_seconds_advice(line)}") from None
    if seems_to_end_in_seconds(line.split()) and (advice := _seconds_advice(line)):
        _warn_once(
            f"the last field of the cron expression {line!r} is read as the day of the week{advice}. If it does mean "
            "days, write their names, such as SUN, to avoid this warning"
        )
    return calendar


def _seconds_advice(line: str) -> str:
    """Return advice to append to a message if ``line`` is valid with its last field as the seconds, or else ""."""
    if (moved := with_seconds_first(line)) is None:
        return ""
    try:
        _parse(moved)
    except Unreadable, InvalidSpec:
        return ""
    return f"; the seconds come first, so if the last field means seconds, as in croniter, write {moved!r}"


@lru_cache(maxsize=256)
def _warn_once(message: str) -> None:
    logger.warning("%s", message)


def _parse(line: str) -> Calendar:
    """Parse a cron expression. Raises ``Unreadable`` if its form or a field is wrong, and otherwise ``InvalidSpec``."""
    from cronsim import CronSim, CronSimError

    try:
        standard = standard_line(line)
        read: Any = CronSim(standard, datetime(2024, 1, 1))
    except CronSimError as error:
        field = str(error).removeprefix("Bad ")
        raise Unreadable(why_invalid(field, standard, line), field) from None
    except (ValueError, TypeError, AssertionError) as error:
        raise _invalid("spec", f"{line!r} is not a valid cron expression") from error
    special = {CronSim.LAST: LAST, CronSim.LAST_WEEKDAY: LAST_WEEKDAY}
    calendar = Calendar(
        seconds=tuple(sorted(read.seconds)),
        minutes=tuple(sorted(read.minutes)),
        hours=tuple(sorted(read.hours)),
        days=tuple(sorted(special.get(day, day) for day in read.days)),
        months=tuple(sorted(read.months)),
        weekdays=tuple(sorted({_weekday(item, CronSim.LAST) for item in read.weekdays})),
        needs_both=read.day_and,
        is_fixed=not read.parts[1].startswith("*") and not read.parts[2].startswith("*"),
    )
    try:
        next(read)
    except StopIteration:
        raise _invalid("day-of-month", f"{line!r} never matches any date: check its day and month fields") from None
    return calendar


def _weekday(item: int | tuple[int, int], last: int) -> tuple[int, int]:
    weekday, which = item if isinstance(item, tuple) else (item, 0)
    return weekday % 7, LAST if which == last else which


def _invalid(field: str, message: str, option: str = "spec") -> InvalidSpec:
    return InvalidSpec(f"{message}; nothing was sent", option=option, field=field)
