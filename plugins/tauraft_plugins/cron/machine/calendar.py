"""Computes when a schedule is due. The functions are pure, so every replica gets the same result.

Times are microseconds since 1970. Every search takes bounded time, however rarely the schedule matches and however far
the clock has jumped. A forward search covers at most ``HORIZON_YEARS``, and the last tick before a given time is found
by binary search.

With daylight saving, a local time may not exist (a *gap*, in spring) or may occur twice (a *repeat*, in autumn). For a
job at fixed times of day, ``gap`` says whether a skipped time runs right after the gap or not at all, and ``repeat``
says whether a repeated time runs once or twice. A job whose minute or hour begins with ``*`` runs whenever the local
clock shows a matching time, so "every five minutes" stays every five minutes when daylight saving begins or ends.
An interval of whole days that has a zone's rules counts as a job at a fixed time of day.

Time zone rules come with the schedule (``Schedule.zone``), never from the operating system. ``zones.py`` parses them.
"""

from __future__ import annotations

from bisect import bisect_left
from calendar import monthrange
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from typing import Final

from tauraft_plugins.cron.machine.zones import Zone
from tauraft_primitives.cron.messages import (
    DAY_US,
    LAST,
    LAST_MOMENT_US,
    LAST_WEEKDAY,
    SECOND_US,
    Calendar,
    Gap,
    Repeat,
    Schedule,
    is_whole_days,
    micros,
    moment,
)

HORIZON_YEARS: Final = 50
ONE_DAY: Final = timedelta(days=1)
ONE_HOUR: Final = timedelta(hours=1)
MIDNIGHT: Final = time()
FIRST_WINDOW_US: Final = 120 * SECOND_US
FEW_TICKS: Final = 4
HORIZON_INTERVALS: Final = 100  # no real zone skips this many local times of an interval in a row


def next_tick(
    schedule: Schedule, after_us: int, gap: Gap = "run_after", repeat: Repeat = "first", start_us: int = 0
) -> int | None:
    """Return the first due time after ``after_us``, or None if there is none within the search horizon.

    Local days are counted from ``start_us``. Any other interval is due at each of its multiples since 1970.
    """
    if schedule.at_us is not None:
        return schedule.at_us if schedule.at_us > after_us else None
    if after_us >= LAST_MOMENT_US:
        return None
    if counts_local_days(schedule):
        return _next_local_day(schedule, after_us, gap, repeat, start_us)
    if schedule.every_us:
        following = (after_us // schedule.every_us + 1) * schedule.every_us
        return following if following <= LAST_MOMENT_US else None
    assert schedule.calendar is not None
    return _Search(schedule.calendar, zone_of(schedule.zone), gap, repeat).after(after_us)


def latest_tick(
    schedule: Schedule, low_us: int, high_us: int, gap: Gap = "run_after", repeat: Repeat = "first", start_us: int = 0
) -> int | None:
    """Return the last due time in the range (``low_us``, ``high_us``], or None if there is none."""

    def first_after(moment_us: int) -> int | None:
        found = next_tick(schedule, moment_us, gap, repeat, start_us)
        return found if found is not None and found <= high_us else None

    window = FIRST_WINDOW_US
    while (tick := first_after(start := max(low_us, high_us - window))) is None:
        if start == low_us:
            return None
        window *= 4
    for _ in range(FEW_TICKS):  # the window usually has only a few, and a binary search takes about 30 steps
        if (later := first_after(tick)) is None:
            return tick
        tick = later
    beyond = high_us  # the upper bound of the binary search
    while tick < beyond:
        middle = (tick + beyond) // 2
        later = first_after(middle)
        if later is None:
            beyond = middle
        else:
            tick = later
    return tick


def counts_local_days(schedule: Schedule) -> bool:
    """Return whether ``schedule`` is an interval that keeps its local time of day."""
    return bool(schedule.zone) and is_whole_days(schedule.every_us)


def _next_local_day(schedule: Schedule, after_us: int, gap: Gap, repeat: Repeat, start_us: int) -> int | None:
    if after_us < start_us:
        return start_us  # also if that is the second occurrence of a repeated time
    zone, every_us = zone_of(schedule.zone), schedule.every_us
    clock = _LocalClock(zone, runs_after_gap=gap == "run_after", runs_twice=repeat == "both")
    start = moment(start_us).astimezone(zone).replace(tzinfo=None, microsecond=0)
    first = max(0, (after_us - start_us - 2 * DAY_US) // every_us)  # two UTC offsets differ by less than two days
    for count in range(first, first + HORIZON_INTERVALS):
        if start_us + count * every_us > LAST_MOMENT_US - 2 * DAY_US:
            break
        for second_us, is_real in clock.moments(start + timedelta(microseconds=count * every_us)):
            if (at_us := second_us + (start_us % SECOND_US if is_real else 0)) > after_us:
                return at_us
    return None


def same_local_time(at_us: int, old_rules: bytes, new_rules: bytes) -> int:
    """Return the moment that has the same local time by ``new_rules`` as ``at_us`` has by ``old_rules``."""
    old, new = (moment(at_us).astimezone(zone_of(rules)) for rules in (old_rules, new_rules))
    return at_us if old.utcoffset() == new.utcoffset() else micros(old.replace(tzinfo=new.tzinfo))


@lru_cache(maxsize=512)
def zone_of(rules: bytes) -> tzinfo:
    """Return the time zone for this TZif data, or UTC if it is empty. Raises ``ValueError`` if it is invalid."""
    try:
        return Zone(rules) if rules else UTC
    except ValueError as error:
        raise ValueError(f"the rules of the time zone cannot be read: {error}") from error


class _Search:
    """Finds the next time that matches a cron expression in a time zone."""

    def __init__(self, calendar: Calendar, zone: tzinfo, gap: Gap, repeat: Repeat) -> None:
        self._calendar = calendar
        self._zone = zone
        self._clock = _LocalClock(
            zone,
            runs_after_gap=calendar.is_fixed and gap == "run_after",
            runs_twice=not calendar.is_fixed or repeat == "both",
        )
        self._days_of: dict[tuple[int, int], list[int]] = {}

    def after(self, after_us: int) -> int | None:
        today = moment(after_us).astimezone(self._zone).date()
        best: int | None = None
        # Start from the day before, because setting the clock back across midnight repeats part of that day.
        for day in self._days(today if self._zone is UTC else today - ONE_DAY):
            found, is_regular = self._first_on(day, after_us)
            if found is not None and (best is None or found < best):
                best = found
            elif best is not None:
                return best
            if found is not None and is_regular:
                return best
        return best

    def _days(self, first: date) -> Iterator[date]:
        calendar = self._calendar
        year, month, start = first.year, first.month, first.day
        if month in calendar.months and self._is_on(start, *monthrange(year, month)):
            yield first  # most searches end here, without the month's other days
            start += 1
        for _ in range(HORIZON_YEARS * 12 + 1):
            if month in calendar.months:
                # A month's matching days depend only on its first weekday and its length, which gives 28 cases. With
                # those cached, it takes less than a millisecond to find out that an expression never matches.
                kind = monthrange(year, month)
                numbers = self._days_of.get(kind)
                if numbers is None:
                    numbers = self._days_of[kind] = [n for n in range(1, kind[1] + 1) if self._is_on(n, *kind)]
                for number in numbers:
                    if number >= start:
                        yield date(year, month, number)
            year, month, start = (year + 1, 1, 1) if month == 12 else (year, month + 1, 1)
            if year > 9_998:
                return

    def _is_on(self, number: int, first: int, length: int) -> bool:
        """Return whether day ``number`` of a month matches.

        The month has ``length`` days and begins on weekday ``first``, from 0 for Monday to 6 for Sunday.
        """
        calendar = self._calendar
        of_month = (
            number in calendar.days
            or (LAST in calendar.days and number == length)
            or (LAST_WEEKDAY in calendar.days and number == _last_weekday(first, length))
        )
        if of_month is not calendar.needs_both:
            return of_month  # the day of the month decides, whatever the weekday
        weekday = (first + number) % 7
        wanted = calendar.weekdays
        return (
            (weekday, 0) in wanted
            or (weekday, (number + 6) // 7) in wanted
            or ((weekday, LAST) in wanted and number + 7 > length)
        )

    def _first_on(self, day: date, after_us: int) -> tuple[int | None, bool]:
        """Find the first due time after ``after_us`` on the local date ``day``.

        Return that time (or None), and a flag that is True if the zone's UTC offset stays the same all day.
        """
        begin = datetime.combine(day, MIDNIGHT)
        begin_us = self._begin_of_steady(begin, datetime.combine(day + ONE_DAY, MIDNIGHT))
        if begin_us is not None:
            return self._later(begin_us, self._first_time, after_us), True
        found = [self._first_in_hour(begin.replace(hour=hour), after_us) for hour in self._calendar.hours]
        return min((at for at in found if at is not None), default=None), False

    def _begin_of_steady(self, begin: datetime, end: datetime) -> int | None:
        """Convert the local time ``begin`` to UTC microseconds.

        Return None if the zone's UTC offset changes between ``begin`` and ``end``, as it does for daylight saving.
        """
        offset = self._clock.offset(begin, 0)
        is_steady = all(self._clock.offset(at, fold) == offset for at, fold in ((begin, 1), (end, 0), (end, 1)))
        return _utc_us(begin, offset) if is_steady else None

    @staticmethod
    def _later(begin_us: int, find: Callable[[int], int | None], after_us: int) -> int | None:
        seconds = find(max(0, (after_us - begin_us) // SECOND_US + 1))
        return None if seconds is None else begin_us + seconds * SECOND_US

    def _first_time(self, seconds: int) -> int | None:
        """Return the first matching time of day at or after ``seconds``, in seconds since midnight, or None."""
        hours = self._calendar.hours
        place = bisect_left(hours, seconds // 3_600)
        if place < len(hours) and hours[place] == seconds // 3_600:
            within = self._first_within(seconds % 3_600)
            if within is not None:
                return hours[place] * 3_600 + within
            place += 1
        return (
            None
            if place == len(hours)
            else hours[place] * 3_600 + self._calendar.minutes[0] * 60 + self._calendar.seconds[0]
        )

    def _first_within(self, seconds: int) -> int | None:
        """Return the first time from ``seconds`` on that matches the schedule's minute and second fields.

        Both ``seconds`` and the result count seconds since the start of the hour. Return None if the rest of the hour
        has no match.
        """
        minutes, of_minute = self._calendar.minutes, self._calendar.seconds
        place = bisect_left(minutes, seconds // 60)
        if place < len(minutes) and minutes[place] == seconds // 60:
            left = bisect_left(of_minute, seconds % 60)
            if left < len(of_minute):
                return minutes[place] * 60 + of_minute[left]
            place += 1
        return None if place == len(minutes) else minutes[place] * 60 + of_minute[0]

    def _first_in_hour(self, begin: datetime, after_us: int) -> int | None:
        """Return the first due time after ``after_us`` within one local hour.

        This is used for days on which the UTC offset changes.
        """
        begin_us = self._begin_of_steady(begin, begin + ONE_HOUR)
        if begin_us is not None:
            return self._later(begin_us, self._first_within, after_us)
        found = []
        of_minute = self._calendar.seconds
        for minute in self._calendar.minutes:
            # UTC offsets change only at whole minutes, so one conversion serves all seconds of a minute.
            for minute_us, is_real in self._clock.moments(begin.replace(minute=minute)):
                if not is_real:
                    found.append(minute_us)
                    continue
                left = bisect_left(of_minute, max(0, (after_us - minute_us) // SECOND_US + 1))
                if left < len(of_minute):
                    found.append(minute_us + of_minute[left] * SECOND_US)
        return min((at for at in found if at > after_us), default=None)


class _LocalClock:
    """Converts a zone's local times to UTC, with a job's options for the gaps and repeats of daylight saving."""

    def __init__(self, zone: tzinfo, *, runs_after_gap: bool, runs_twice: bool) -> None:
        self._zone, self._runs_after_gap, self._runs_twice = zone, runs_after_gap, runs_twice

    def moments(self, at: datetime) -> tuple[tuple[int, bool], ...]:
        """Return the UTC times at which a job scheduled for the local time ``at`` runs.

        Each item is a pair ``(utc_us, is_real)``, where ``is_real`` says whether the local clock ever shows ``at``.
        There is normally one pair. Daylight saving causes two exceptions:

        - When the clocks go back, ``at`` may occur twice. With ``_runs_twice``, both occurrences are returned.
        - When the clocks jump forward over ``at``, the result is empty. With ``_runs_after_gap``, the job runs at the
          time of the jump instead, and ``is_real`` is False.
        """
        before, behind = self.offset(at, 0), self.offset(at, 1)
        first = _utc_us(at, before)
        if before == behind:
            return ((first, True),)
        if before > behind:
            return ((first, True), (_utc_us(at, behind), True)) if self._runs_twice else ((first, True),)
        return ((self._end_of_gap(_utc_us(at, behind), first, behind), False),) if self._runs_after_gap else ()

    def _end_of_gap(self, low_us: int, high_us: int, new_offset: timedelta) -> int:
        """Find the instant between ``low_us`` and ``high_us`` at which the clocks jump forward to ``new_offset``."""
        while high_us - low_us > SECOND_US:
            middle = (low_us + high_us) // (2 * SECOND_US) * SECOND_US
            if moment(middle).astimezone(self._zone).utcoffset() == new_offset:
                high_us = middle
            else:
                low_us = middle
        return high_us

    def offset(self, at: datetime, fold: int) -> timedelta:
        offset = self._zone.utcoffset(at.replace(tzinfo=self._zone, fold=fold))
        assert offset is not None
        return offset


def _utc_us(at: datetime, offset: timedelta) -> int:
    return micros(at.replace(tzinfo=UTC) - offset)


def _last_weekday(first: int, length: int) -> int:
    weekday = (first + length - 1) % 7
    return length - max(0, weekday - 4)
