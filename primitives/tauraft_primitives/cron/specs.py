"""Parses schedule specs: cron expressions of 5 or 6 fields, aliases such as ``@daily``, ``@every 30s``, and datetimes.

Parsing happens in the caller's process, so that an error names the wrong field before anything is sent and replicas
never have to parse a spec. Cron expressions are parsed by *cronsim*. Time zone rules come from the *tzdata* package,
never from the operating system.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from functools import lru_cache
from importlib import import_module
from importlib.resources import files
from string import ascii_letters
from typing import Any, Final

from tauraft.errors import InvalidSpec
from tauraft.fsm.checks import check_name
from tauraft.handle import clean_text, parse_seconds
from tauraft_primitives.cron.messages import (
    LAST,
    LAST_WEEKDAY,
    SECOND_US,
    Calendar,
    Schedule,
)

ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
LONG_NAMES: Final = frozenset({
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november", "december",
    "sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday",
})  # fmt: skip
FIELDS: Final = ("second", "minute", "hour", "day-of-month", "month", "day-of-week")
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def read_spec(spec: object, timezone: object = "UTC") -> Schedule:
    """Parse a spec and a time zone name into a ``Schedule``.

    Raises ``InvalidSpec``, whose ``field`` names the invalid part, or ``TypeError``.
    """
    rules, version = read_zone(timezone)
    assert isinstance(timezone, str)
    if isinstance(spec, datetime):
        if spec.tzinfo is None:
            raise _invalid("spec", f"{spec.isoformat()} has no time zone: pass one, for example tzinfo=UTC")
        at_us = (spec - EPOCH) // timedelta(microseconds=1)
        return Schedule(spec.isoformat(), at_us=at_us, timezone=timezone)
    if isinstance(spec, timedelta):
        if spec < timedelta(seconds=1):
            raise _invalid("every", f"the shortest interval is 1 s, got {spec.total_seconds():g} s")
        spec = f"@every {spec.total_seconds():f}".rstrip("0").rstrip(".") + "s"
    if not isinstance(spec, str):
        raise TypeError(f"spec must be a str, a datetime or a timedelta, not {type(spec).__name__}")
    check_name(spec, "spec")
    text = clean_text(spec)
    if text.lower().startswith("@every"):
        return Schedule(text, every_us=_interval(text), timezone=timezone)
    line = text
    if text.startswith("@"):
        line = ALIASES.get(text.lower(), "")
        if not line:
            reason = (
                "@reboot is not supported: call the function when the process starts instead"
                if text.lower() == "@reboot"
                else f"unknown schedule {text!r}: expected one of {', '.join(ALIASES)}, @every 30s"
            )
            raise _invalid("spec", reason)
    return Schedule(text, calendar=_calendar(line), timezone=timezone, zone=rules, zone_version=version)


def read_zone(timezone: object) -> tuple[bytes, str]:
    """Return a time zone's TZif data and the tzdata release that it comes from.

    Both are empty for UTC. Raises ``InvalidSpec`` for an unknown zone, and ``TypeError`` if the name is not a str.
    """
    if not isinstance(timezone, str):
        raise TypeError(f"timezone must be a str such as 'Europe/Berlin', not {type(timezone).__name__}")
    if timezone == "UTC":
        return b"", ""
    known = _zones()
    if timezone not in known:
        near = get_close_matches(timezone, known, 1)
        hint = f": did you mean {near[0]!r}?" if near else "; use an IANA name such as 'Europe/Berlin'"
        raise _invalid("timezone", f"there is no time zone {timezone!r}{hint}", option="timezone")
    return _rules(timezone)


@lru_cache(maxsize=1)
def _zones() -> frozenset[str]:
    return frozenset(files("tzdata").joinpath("zones").read_text("utf-8").split())


@lru_cache(maxsize=256)
def _rules(timezone: str) -> tuple[bytes, str]:
    data = files("tzdata").joinpath("zoneinfo", *timezone.split("/")).read_bytes()
    return data, str(import_module("tzdata").IANA_VERSION)


def _interval(text: str) -> int:
    try:
        if text[-1] not in ascii_letters or not text[len("@every")].isspace():
            raise ValueError("expected a space after @every and a unit after the number")
        interval = round(parse_seconds(text[len("@every") :]) * SECOND_US)
    except (ValueError, OverflowError, IndexError):
        raise _invalid(
            "every", f"invalid interval {text!r}: expected a form like '@every 30s', '@every 1h30m' or '@every 1d'"
        ) from None
    if interval < SECOND_US:
        raise _invalid("every", f"the shortest interval is 1 s, got {text!r}")
    return interval


def _calendar(line: str) -> Calendar:
    from cronsim import CronSim, CronSimError

    try:
        read: Any = CronSim(_with_short_names(line), datetime(2024, 1, 1))
    except CronSimError as error:
        field = str(error).removeprefix("Bad ")
        if field == str(error):
            raise _invalid(
                "spec", f"{line!r} has {len(line.split())} fields; a cron line has 5, or 6 with seconds first"
            ) from None
        raise _invalid(field, f"invalid cron expression {line!r}: {_what_is_wrong(line.split(), field)}") from None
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


def _with_short_names(line: str) -> str:
    """Abbreviate month and weekday names as cron expects them, for example ``Monday`` to ``Mon``."""
    return re.sub("[A-Za-z]+", lambda word: word[0][:3] if word[0].lower() in LONG_NAMES else word[0], line)


def _what_is_wrong(parts: list[str], field: str) -> str:
    if any(part.startswith((",", "-", "/")) or part.endswith((",", "-", "/")) for part in parts):
        return "there is a space inside one of its fields; lists are written like SAT,SUN"
    if len(parts) == 6 and re.fullmatch(r"(19|20)\d\d", parts[-1]):
        return f"{parts[-1]} looks like a year, but a cron line has no year field; for a single run, pass a datetime"
    text = parts[FIELDS.index(field) - 6]
    backwards = re.fullmatch(r"(\d+)-(\d+)", text)
    if backwards and int(backwards[1]) > int(backwards[2]):
        return f"the {field} {text} goes backwards; split it into two ranges, for example 22-23,0-2 instead of 22-2"
    return f"the {field} {text} is invalid or never matches"


def _weekday(item: int | tuple[int, int], last: int) -> tuple[int, int]:
    weekday, which = item if isinstance(item, tuple) else (item, 0)
    return weekday % 7, LAST if which == last else which


def _invalid(field: str, message: str, option: str = "spec") -> InvalidSpec:
    return InvalidSpec(f"{message}; nothing was sent", option=option, field=field)
