"""A defensive parser for time zone rules in TZif format (RFC 9636).

The rules come from clients. Every replica parses them when it applies the log entry, and again after each restart.
``zoneinfo`` is not safe for such input: it crashes the process if a transition refers to a nonexistent time type
(CPython 3.11.2 to 3.13.0). It may also behave differently between Python versions, whereas replicas must agree. This
parser accepts what zone compilers produce and rejects everything else. It computes only what schedules need, which is
the offset from UTC.

All times are seconds since 1970, either in UTC or on the local wall clock.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from datetime import date, datetime, timedelta, tzinfo
from itertools import pairwise
from struct import Struct
from typing import Final

from tauraft.fsm.wording import worded

HEADER: Final = Struct(">4sc15x6L")
TYPE: Final = Struct(">lbb")  # the UTC offset, the daylight saving flag, and the index of the abbreviation
# No real zone has more than 310 transitions. The limit keeps the search for a tick short, because each transition can
# add one day to that search.
MAX_TRANSITIONS: Final = 1_000
MINUTE_S: Final = 60
HOUR_S: Final = 3_600
DAY_S: Final = 86_400
EPOCH: Final = datetime(1970, 1, 1)
EPOCH_DAY: Final = EPOCH.toordinal()
LATEST_S: Final = 1 << 59  # zone compilers use ``-LATEST_S`` to mean "the beginning of time"
TWO_O_CLOCK_S: Final = 2 * HOUR_S

_NAME: Final = r"(?:[A-Za-z]{3,10}|<[A-Za-z0-9+-]{3,10}>)"
_OFFSET: Final = r"([+-]?(?:2[0-4]|[01]?\d)(?::[0-5]\d){0,2})"
_DAY: Final = (
    r"(M(?:1[0-2]|0?[1-9])\.[1-5]\.[0-6]|J(?:[12]\d\d|3[0-5]\d|36[0-5]|[1-9]\d?)|[12]\d\d|3[0-5]\d|36[0-5]|\d\d?)"
)
_TIME: Final = r"(?:/([+-]?(?:16[0-7]|1[0-5]\d|\d?\d)(?::[0-5]\d){0,2}))?"
# The footer is a POSIX TZ string, which gives the rule that applies after the last transition. The pattern is
# compiled on first use, because every node imports this module when it starts.
FOOTER: Final = rf"\n(?:{_NAME}{_OFFSET}(?:{_NAME}{_OFFSET}?,{_DAY}{_TIME},{_DAY}{_TIME})?)?\n"


class Zone(tzinfo):
    """A time zone parsed from TZif data. Raises ``ValueError``, with the reason, if the data is invalid."""

    def __init__(self, rules: bytes) -> None:
        counts = _counts(rules, 0)
        place = HEADER.size + _size(counts, 4)  # skip the 32-bit copy of the data, which is for old readers
        counts = _counts(rules, place)
        ut_count, standard_count, leap_count, transition_count, type_count, _ = counts
        if leap_count or ut_count not in (0, type_count) or standard_count not in (0, type_count):
            raise ValueError(worded(t"the TZif data has leap seconds, or its indicators do not match its time types"))
        if transition_count > MAX_TRANSITIONS or not 0 < type_count <= 256:
            raise ValueError(
                worded(t"the TZif data has an invalid number of time types, or more than {MAX_TRANSITIONS} transitions")
            )
        place += HEADER.size
        end = place + _size(counts, 8)
        footer = re.fullmatch(FOOTER, rules[end:].decode("ascii", "replace"))
        if footer is None:
            raise ValueError(
                worded(
                    t"the TZif footer, which has the rule for times after the last transition, is missing or malformed"
                )
            )
        self._times = Struct(f">{transition_count}q").unpack_from(rules, place)
        if any(later <= earlier for earlier, later in pairwise((-LATEST_S - 1, *self._times, LATEST_S))):
            raise ValueError(worded(t"the transitions in the TZif data are not in ascending order"))
        place += 8 * transition_count
        types = [
            offset_s for offset_s, _, _ in TYPE.iter_unpack(rules[place + transition_count :][: TYPE.size * type_count])
        ]
        if any(number >= type_count for number in rules[place : place + transition_count]):
            raise ValueError(worded(t"a transition in the TZif data refers to a time type that does not exist"))
        if any(abs(offset_s) >= DAY_S for offset_s in types):
            raise ValueError(worded(t"the TZif data has a UTC offset of 24 hours or more"))
        # The UTC offset before the first transition, and after each transition.
        self._offsets = [types[0], *(types[number] for number in rules[place : place + transition_count])]
        # The local time of each transition, for fold=0 and fold=1. A local time that is skipped or repeated counts as
        # before the transition if fold=0, and as after it if fold=1.
        changes = list(zip(self._times, pairwise(self._offsets), strict=True))
        self._walls = (
            [time + max(offsets) for time, offsets in changes],
            [time + min(offsets) for time, offsets in changes],
        )
        self._yearly = _Yearly(footer) if footer[1] else None

    def utcoffset(self, at: datetime | None) -> timedelta | None:
        if at is None:
            return None
        wall_s, walls = _seconds(at), self._walls[at.fold]
        place = bisect_right(walls, wall_s)
        if place == len(walls) and self._yearly is not None:
            return timedelta(seconds=self._yearly.at_wall(wall_s, at.year, at.fold))
        return timedelta(seconds=self._offsets[place])

    def fromutc(self, at: datetime) -> datetime:
        utc_s = _seconds(at)
        place = bisect_right(self._times, utc_s)
        if place == len(self._times) and self._yearly is not None:
            offset = timedelta(seconds=self._yearly.at_utc(utc_s, at.year))
        else:
            offset = timedelta(seconds=self._offsets[place])
        local = (at + offset).replace(fold=0)
        return local if self.utcoffset(local) == offset else local.replace(fold=1)

    def dst(self, at: datetime | None) -> None:
        return None

    def tzname(self, at: datetime | None) -> None:
        return None


class _Yearly:
    """The rule in a TZif footer: either a fixed UTC offset, or two daylight saving transitions every year."""

    def __init__(self, footer: re.Match[str]) -> None:
        standard, summer, begin, begin_time, end, end_time = footer.groups()
        self._standard_s = self._summer_s = -_clock_s(standard)  # POSIX offsets are positive west of UTC
        self._begin, self._begin_s = begin, _clock_s(begin_time) if begin_time else TWO_O_CLOCK_S
        self._end, self._end_s = end, _clock_s(end_time) if end_time else TWO_O_CLOCK_S
        if begin:
            self._summer_s = -_clock_s(summer) if summer else self._standard_s + HOUR_S
        if max(abs(self._standard_s), abs(self._summer_s)) >= DAY_S:
            raise ValueError(worded(t"the TZif data has a UTC offset of 24 hours or more"))

    def at_wall(self, wall_s: int, year: int, fold: int) -> int:
        choose = min if fold else max
        latest_s = choose(self._standard_s, self._summer_s)
        return self._at(wall_s, year, latest_s)

    def at_utc(self, utc_s: int, year: int) -> int:
        return self._at(utc_s, year, 0)

    def _at(self, moment_s: int, year: int, offset_s: int) -> int:
        """Return the zone's UTC offset at ``moment_s``, which is either the standard or the daylight saving offset.

        The year's two transitions are computed in UTC, and ``offset_s`` is added to make them comparable with
        ``moment_s``. ``offset_s`` is 0 if ``moment_s`` is in UTC too, and is chosen by ``at_wall`` if ``moment_s`` is a
        local time.
        """
        if self._begin is None:
            return self._standard_s
        begin_s = _day_s(self._begin, year) + self._begin_s - self._standard_s + offset_s
        end_s = _day_s(self._end, year) + self._end_s - self._summer_s + offset_s
        is_summer = begin_s <= moment_s < end_s if begin_s < end_s else not end_s <= moment_s < begin_s
        return self._summer_s if is_summer else self._standard_s


def _day_s(day: str, year: int) -> int:
    """Return midnight of a POSIX TZ date in the given year, in seconds since 1970.

    The forms are ``M3.5.0`` (month, week and weekday, where week 5 is the last), ``J60`` (day 1 to 365, not counting 29
    February) and ``59`` (day 0 to 365).
    """
    if day[0] != "M":
        number = date(year, 1, 1).toordinal() + int(day.removeprefix("J"))
        if day[0] == "J":
            is_leap_year = date(year, 3, 1).toordinal() - date(year, 1, 1).toordinal() == 60
            number -= 0 if is_leap_year and int(day[1:]) >= 60 else 1
        return (number - EPOCH_DAY) * DAY_S
    month, which, weekday = map(int, day[1:].split("."))
    first = date(year, month, 1).toordinal()  # the ordinal of a Sunday is a multiple of 7
    number = first + (weekday - first) % 7 + 7 * (which - 1)
    following = first + 31 if month == 12 else date(year, month + 1, 1).toordinal()
    return ((number if number < following else number - 7) - EPOCH_DAY) * DAY_S


def _clock_s(text: str) -> int:
    """Convert a time in the form ``[+-]hh[:mm[:ss]]`` to seconds."""
    parts = [int(part) for part in text.lstrip("+-").split(":")]
    seconds = sum(part * unit for part, unit in zip(parts, (HOUR_S, MINUTE_S, 1), strict=False))
    return -seconds if text[0] == "-" else seconds


def _seconds(at: datetime) -> int:
    return (at.toordinal() - EPOCH_DAY) * DAY_S + at.hour * HOUR_S + at.minute * MINUTE_S + at.second


def _counts(rules: bytes, place: int) -> tuple[int, ...]:
    if len(rules) < place + HEADER.size:
        raise ValueError(worded(t"the TZif data is truncated"))
    magic, version, *counts = HEADER.unpack_from(rules, place)
    if magic != b"TZif" or version not in (b"2", b"3", b"4"):
        raise ValueError(worded(t"expected TZif data of version 2 to 4"))
    return tuple(counts)


def _size(counts: tuple[int, ...], time_size: int) -> int:
    ut_count, standard_count, leap_count, transition_count, type_count, text_size = counts
    marks = ut_count + standard_count
    return (
        transition_count * (time_size + 1) + type_count * TYPE.size + text_size + leap_count * (time_size + 4) + marks
    )
