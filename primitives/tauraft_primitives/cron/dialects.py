"""Rewrites the cron expressions of other schedulers into the form that *cronsim* parses, or says why it cannot.

People bring expressions from crontab, Kubernetes, Quartz, Spring, AWS, Jenkins, systemd and APScheduler. A form is
rewritten only if it has one possible meaning. Every other form raises ``Unreadable``, which names the cause and what to
write instead. The values of the fields are left to cronsim.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from tauraft.handle import parse_seconds
from tauraft_primitives.cron.zone_names import is_zone


class Unreadable(Exception):
    """A schedule that is refused. ``field`` is for ``InvalidSpec.field``."""

    def __init__(self, reason: str, field: str = "spec") -> None:
        super().__init__(reason)
        self.field = field


class _Field(NamedTuple):
    name: str
    first: int
    size: int
    unit: tuple[int, str]  # one step, as a duration for ``@every``
    names: tuple[str, ...] = ()


_DAYS: Final = ("SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY")
_MONTHS: Final = (
    "JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST", "SEPTEMBER", "OCTOBER", "NOVEMBER",
    "DECEMBER",
)  # fmt: skip
_FIELDS: Final = (
    _Field("second", 0, 60, (1, "s")),
    _Field("minute", 0, 60, (1, "m")),
    _Field("hour", 0, 24, (1, "h")),
    _Field("day-of-month", 1, 31, (1, "d")),
    _Field("month", 1, 12, (30, "d"), _MONTHS),
    _Field("day-of-week", 0, 7, (1, "d"), _DAYS),
)
_LIKE_A_WEEKDAY: Final = r"((SUN|MON|TUE|WED|THU|FRI|SAT)[A-Z]*|L|H|LAST)(([-,#/(]|\.\.).*)?"
# The schedules of other tools that are no cron expressions at all. The first pattern that is found gives the reason.
_FOREIGN: Final = (
    (r"^(CRON_TZ|TZ) ?=", "a schedule cannot set its time zone; remove that part, and pass the zone as timezone"),
    (r"^#|\s#", "a schedule cannot have a comment; remove everything from the #"),
    (r"[^\x00-\x7f\s]", "it has the character {0!a}, which is not ASCII; type it again"),
    (r"^(hourly|daily|midnight|monthly|yearly|annually)$", "write it with an @, as in '@{0}'"),
    (r"^weekly$", "write '@weekly' for Sundays, or '0 0 * * MON' for Mondays as in systemd"),
    (
        r"^OnCalendar|[*\d]-[*\d]+[-~][*\d]|^(minutely|quarterly|semiannually)$|^\*:|^[a-z]{3}\S* [\d*]+:\d\d(:\d\d)?$",
        "systemd's calendar events are not supported; write a cron expression, such as '30 9 * * MON-FRI' for "
        "'Mon..Fri 09:30'",
    ),
    (
        r"^(cron|interval|date)\[|^\w+ ?=",
        "named fields, as in APScheduler, are not supported; write a cron expression, such as '30 9 * * MON-FRI', or "
        "an interval, such as '@every 5m'",
    ),
    (r"\d:\d\d", "a time of day is written as the minute and then the hour, such as '30 9 * * *' for 09:30"),
    (r"^(every|each)\b|^P[T\d]\w+$", "an interval is written like '@every 5m'"),
)
_UNSUPPORTED_TERMS: Final = (
    (r"H([(/].*)?|\d*~.*", "random times (H in Jenkins, ~ in crontab) are not supported; write a number, and pass jitter"),
    (r"\d+W", "the nearest weekday (W) is not supported, except as LW for the last weekday of the month"),
    (r"L-\d+", "an offset from the last day is not supported; L is the last day, and LW the last weekday"),
    (r"LAST", "the last day of the month is written L, and its last Friday is FRIL in the day-of-week field"),
    (r"\w+\.\.\w+", "a range is written with a hyphen, as in MON-FRI"),
    (r"\\\*.*", "remove the backslash before the *"),
)  # fmt: skip


def standard_line(line: str) -> str:
    """Return ``line`` as an expression of six fields that cronsim understands. Raises ``Unreadable``."""
    wrapped = re.fullmatch(r"cron ?\((.*)\)", line, re.IGNORECASE)
    line = wrapped[1] if wrapped else line
    words = line.split()
    _refuse_text_after_schedule(words)
    for pattern, reason in _FOREIGN:
        if found := re.search(pattern, line, re.IGNORECASE):
            raise Unreadable(reason.format(found[0]))
    parts = _six_fields(words, is_aws=wrapped is not None)
    return " ".join(_standard_field(field, part.upper()) for field, part in zip(_FIELDS, parts, strict=True))


def why_invalid(field_name: str, standard: str, line: str) -> str:
    """Explain why cronsim has refused a field of ``standard``, which ``standard_line`` made from ``line``."""
    index, field = next((index, field) for index, field in enumerate(_FIELDS) if field.name == field_name)
    text = standard.split()[index]
    text = next((word for word in line.split() if word.upper() == text), text)
    backwards = re.search(r"(\d+)-(\d+)", text)
    if backwards and int(backwards[1]) > int(backwards[2]) and not field.names:
        # This is not read as a wrapped range, because the hours 9-5 more likely mean 9-17.
        return (
            f"the {field.name} {text} goes backwards; split it into two ranges, for example 22-23,0-2 instead of 22-2"
        )
    names = f", or {field.names[0][:3]} to {field.names[-1][:3]}" if field.names else ""
    last = field.first + field.size - 1
    if field.name == "day-of-month" and text in ("30", "31"):
        return f"the month {standard.split()[index + 1]} has no day {text}; L means the last day of a month"
    return f"the {field.name} {text} is invalid or never matches; its values are {field.first} to {last}{names}"


def with_seconds_first(line: str) -> str | None:
    """Return ``line`` with its sixth field moved to the front, if that field could be croniter's seconds."""
    words = line.split()
    if len(words) != 6 or "?" in words or not re.fullmatch(r"(\*/)?[0-9][0-9,/-]*", words[5]):
        return None
    return " ".join([words[5], *words[:5]])


def seems_to_end_in_seconds(words: list[str]) -> bool:
    """Return whether these fields are more likely to end with the seconds than with the day of the week.

    Few jobs run around the clock, but only on Sundays or on every nth day of the week.
    """
    return len(words) == 6 and words[2] == "*" and re.fullmatch(r"0|[*0]/[0-9]{1,9}", words[5]) is not None


def why_trailing(words: list[str]) -> str:
    """Explain why ``words`` cannot follow a complete schedule."""
    if words[0].startswith("#"):
        return "a schedule cannot have a comment; remove everything from the #"
    if len(words) == 1 and is_zone(words[0]):
        return f"a schedule cannot set its time zone; remove {words[0]!r}, and pass the zone as timezone"
    return f"{' '.join(words)!r} looks like the command of a crontab line; pass only the schedule"


def _refuse_text_after_schedule(words: list[str]) -> None:
    if not words or not re.match(r"[\d*]", words[0]):
        return
    for index, word in enumerate(words[5:], 5):
        is_path_or_comment = word.startswith(("/", "./", "~/", "$", "#")) and not word[1:].isdigit()
        # A sixth word that starts like a weekday is more likely a misspelled field than a command.
        is_weekday = index == 5 and re.fullmatch(_LIKE_A_WEEKDAY, word, re.IGNORECASE)
        if is_path_or_comment or (word[0].isalpha() and not is_weekday):
            raise Unreadable(why_trailing(words[index:]))


def _six_fields(words: list[str], *, is_aws: bool) -> list[str]:
    """Return the fields from the second to the day of the week, without a year and without ``?``."""
    if any(word.endswith((",", "-", "/")) or word.startswith((",", "-")) for word in words) or (
        len(words) > 5 and any(word.startswith("/") for word in words)
    ):
        raise Unreadable("there is a space inside one of its fields, or a value is missing; lists are like SAT,SUN")
    # AWS has no seconds and ends with a year. It requires a ? for one of the days, where other dialects cannot have one.
    if len(words) == 6 and (is_aws or "?" in (words[2], words[4])):
        words = ["0", *words]
    if len(words) not in (5, 6, 7):
        raise Unreadable(_why_miscounted(words))
    if len(words) > 5 and re.match(r"(19|2\d)\d\d", words[-1]):
        raise Unreadable(
            f"{words[-1]} looks like a year, but a cron line has no year field; for a single run, pass a datetime"
        )
    if len(words) == 7 and words[-1] != "*":
        raise Unreadable(_why_miscounted(words))
    if len(words) == 7 and "?" not in words:
        raise Unreadable(f"{_why_miscounted(words)}; if the last one is the year, remove it")
    if seems_to_end_in_seconds(words) and int(words[5].rpartition("/")[2]) > len(_DAYS):
        # ``_standard_field`` would advise an interval of that many days.
        raise Unreadable(f"the step {words[5]} is too large for the sixth field, the day of the week", "day-of-week")
    if len(words) == 5:
        words = ["0", *words]
    elif "?" in words and re.search(r"(^|[,-])\d", words[5]):
        raise Unreadable(
            f"the day-of-week {words[5]} is ambiguous in an expression with a ?, because 1 is Sunday in Quartz and "
            "AWS, but Monday in crontab and Spring; use names, as in MON-FRI, FRI#2, or FRIL for the last Friday",
            "day-of-week",
        )
    return ["*" if word == "?" and index in (3, 5) else word for index, word in enumerate(words[:6])]


def _why_miscounted(words: list[str]) -> str:
    line = " ".join(words)
    try:
        parse_seconds(line)
    except ValueError:
        return f"it has {len(words)} fields; a cron line has 5, or 6 with seconds first"
    return f"an interval is written like '@every {line}{'s' if line[-1].isdigit() else ''}'"


def _standard_field(field: _Field, text: str) -> str:
    # cronsim would match only the first value. A large step in a list stays valid, because `*/100,1-7` is the known way
    # to make both day fields apply.
    step = re.fullmatch(r"[^,/]+/([0-9]{1,9})", text)
    if step and int(step[1]) > field.size:
        count, unit = field.unit
        raise Unreadable(
            f"the step {step[1]} is larger than the {field.name} field, which starts again after {field.size}; "
            f"for an interval, write '@every {int(step[1]) * count}{unit}'",
            field.name,
        )
    return ",".join(_standard_term(field, term) for term in text.split(","))


def _standard_term(field: _Field, term: str) -> str:
    for pattern, reason in _UNSUPPORTED_TERMS:
        if re.fullmatch(pattern, term):
            raise Unreadable(reason, field.name)
    if not field.names:
        return term
    if term.endswith("L") and field.names is _DAYS and (weekday := _number(field, term[:-1])) is not None:
        return f"{weekday}L"
    if span := re.fullmatch(r"(\w+)-(\w+)(?:/([1-9][0-9]?))?", term):
        low, high = _number(field, span[1]), _number(field, span[2])
        if low is not None and high is not None and low > high:  # a range such as FRI-MON, which wraps around
            values = range(low, high + field.size + 1, int(span[3] or 1))
            return ",".join(str((value - field.first) % field.size + field.first) for value in values)
    return re.sub("[A-Z]+", lambda word: word[0] if _number(field, word[0]) is None else word[0][:3], term)


def _number(field: _Field, word: str) -> int | None:
    """Return the value of a month or weekday, which is a number or at least three letters of a name, or None."""
    if re.fullmatch("[0-9]{1,2}", word):
        return int(word) if field.first <= int(word) <= field.size else None  # 7 is Sunday too
    names = enumerate(field.names, field.first)
    return next((number for number, name in names if len(word) >= 3 and name.startswith(word)), None)
