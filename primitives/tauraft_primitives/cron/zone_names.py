"""Turns a time zone as people pass it, a name or a ``tzinfo``, into its IANA name.

A schedule stores only that name and the rules that *tzdata* has for it. Anything that does not identify one zone, such
as the abbreviation ``IST``, raises ``ValueError`` with a message that says what to pass instead.
"""

from __future__ import annotations

import os
import re
from datetime import timedelta, tzinfo
from difflib import get_close_matches
from functools import lru_cache
from importlib.resources import files
from typing import Final

from tauraft.handle import clean_text

_MAX_TYPED: Final = 200  # characters; the longest name has about 30
_ADVICE: Final = "use an IANA name such as 'Europe/Berlin'"
# An abbreviation names an offset and not a place, so it cannot say when the clocks change.
_ABBREVIATED: Final = {
    abbreviation: zones
    for abbreviations, zones in {
        "ET EST EDT": "'America/New_York'",
        "CT CDT": "'America/Chicago'",
        "CST": "'America/Chicago' or 'Asia/Shanghai'",
        "MT MST MDT": "'America/Denver' or 'America/Phoenix'",
        "PT PST PDT": "'America/Los_Angeles'",
        "BRT": "'America/Sao_Paulo'",
        "BST": "'Europe/London'",
        "CEST MEZ MESZ": "'Europe/Berlin'",
        "EEST": "'Europe/Athens'",
        "MSK": "'Europe/Moscow'",
        "IST": "'Asia/Kolkata', 'Asia/Jerusalem' or 'Europe/Dublin'",
        "SGT": "'Asia/Singapore'",
        "HKT": "'Asia/Hong_Kong'",
        "JST": "'Asia/Tokyo'",
        "KST": "'Asia/Seoul'",
        "AEST AEDT": "'Australia/Sydney' or 'Australia/Brisbane'",
        "NZST NZDT": "'Pacific/Auckland'",
    }.items()
    for abbreviation in abbreviations.split()
}


def zone_name(timezone: object) -> str:
    """Return the IANA name of ``timezone``. Raises ``ValueError``, or ``TypeError`` if it is no str or ``tzinfo``."""
    if isinstance(timezone, tzinfo):
        timezone = _name_of_object(timezone)
    if not isinstance(timezone, str):
        raise TypeError(f"timezone must be a str such as 'Europe/Berlin', or a tzinfo, not {type(timezone).__name__}")
    if timezone == "UTC":
        return timezone
    if len(timezone) > _MAX_TYPED:
        raise ValueError(f"there is no time zone with {len(timezone):,} characters ({timezone[:40]!r}...); {_ADVICE}")
    typed = clean_text(timezone)
    known = _zones().get(typed.lower().replace(" ", "_"), "UTC" if typed == "Z" else None)
    # tzdata has zones called EST and MST, which never change to summer time. Only their exact names select them.
    if known is not None and (known == typed or known not in _ABBREVIATED):
        return known
    raise ValueError(f"there is no time zone {timezone!r}{_hint(typed)}")


def is_zone(word: str) -> bool:
    """Return whether ``word`` is the name or the abbreviation of a time zone."""
    return word.lower() in _zones() or word.upper() in _ABBREVIATED


@lru_cache(maxsize=1)
def _zones() -> dict[str, str]:
    """Return all IANA names, keyed by their lower-case form."""
    return {name.lower(): name for name in files("tzdata").joinpath("zones").read_text("utf-8").split()}


def _name_of_object(zone: tzinfo) -> str:
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo and pytz
    if isinstance(name, str):
        return name
    # dateutil has no attribute for the name, but shows the file that the rules came from.
    if path := re.fullmatch(r"tzfile\('(.+)'\)", repr(zone)):
        file = os.path.realpath(path[1]) if path[1].endswith("localtime") else path[1]
        return file.rpartition("zoneinfo/")[2]
    offset = zone.utcoffset(None)
    label = "" if offset is None else zone.tzname(None) or ""
    # ``datetime.now().astimezone().tzinfo`` is a fixed offset with a label such as CEST. It is wrong for half the year.
    if offset is None or (label.isalpha() and label != "UTC"):
        raise ValueError(f"the time zone {zone!r:.100} does not say which place it belongs to; {_ADVICE}")
    if not offset:
        return "UTC"
    hours, rest = divmod(offset, timedelta(hours=1))
    if rest or not -12 <= hours <= 14:
        raise ValueError(f"there is no time zone with the fixed offset of {zone!r:.100}; {_ADVICE}")
    return f"Etc/GMT{-hours:+d}"  # these names have the opposite sign


def _hint(typed: str) -> str:
    if typed.upper() in _ABBREVIATED:
        return f": it is an abbreviation; use the name of a place, such as {_ABBREVIATED[typed.upper()]}"
    if offset := re.fullmatch(r"(?:UTC|GMT)? ?([+-]\d\d?)(?::?(\d\d))?", typed, re.IGNORECASE):
        fixed = f"Etc/GMT{-int(offset[1]):+d}"
        exists = fixed.lower() in _zones() and not int(offset[2] or 0)
        return f": an offset ignores daylight saving time; {_ADVICE}" + (f", or {fixed!r} for this offset" * exists)
    if typed.lower() in ("local", "localtime", "system"):
        return f": the hosts of a cluster may have different local times; {_ADVICE}"
    word = typed.lower().replace(" ", "_")
    near = [name for name in _zones() if name.endswith(f"/{word}")] or get_close_matches(word, _zones(), 1)
    return f": did you mean {_zones()[near[0]]!r}?" if near else f"; {_ADVICE}"
