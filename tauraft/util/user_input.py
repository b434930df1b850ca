"""Parses user input from the environment, ``tauraft.toml``, key files and the command line.

Editors, shells and other systems add artifacts that are easy to miss: a byte order mark, UTF-16 encoding, Windows line
endings, whitespace, or quotes left over from a ``.env`` file. ``decode_text`` and ``clean`` remove them.
``boolean``, ``seconds``, ``whole`` and ``listed`` accept every common, unambiguous spelling of a value. For anything else they raise
``ValueError`` with a message that shows the expected form.

The functions do no I/O. All user input goes through them, so a spelling that works in one place works everywhere.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping
from typing import Final

# Invisible characters that are never intended: the byte order mark, direction marks and zero-width characters.
_UNSEEN: Final = "\ufeff\u200b\u200c\u200d\u200e\u200f\u2060"
_QUOTES: Final = {'"': '"', "'": "'", "“": "”", "”": "”", "„": "“”", "‘": "’", "’": "’", "‚": "‘’", "«": "»", "`": "`"}
_TRUE: Final = frozenset({"1", "true", "yes", "on", "y", "t"})
_FALSE: Final = frozenset({"0", "false", "no", "off", "n", "f"})
_SECONDS: Final = {
    "ms": 0.001, "msec": 0.001, "millisecond": 0.001, "milliseconds": 0.001,
    "": 1, "s": 1, "sec": 1, "secs": 1, "second": 1, "seconds": 1,
    "m": 60, "min": 60, "mins": 60, "minute": 60, "minutes": 60,
    "h": 3600, "hr": 3600, "hrs": 3600, "hour": 3600, "hours": 3600,
    "d": 86400, "day": 86400, "days": 86400,
    "w": 604800, "week": 604800, "weeks": 604800,
}  # fmt: skip
_BYTES: Final = {"kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40}
# Python refuses to format an int with too many digits. The lowest limit that a program can set is 640 digits.
MAX_SHOWN_BITS: Final = 2_048
_DURATION: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+) *([a-z]*) *")


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode the contents of a text file that is UTF-8, UTF-16 or UTF-32, and drop its byte order mark.

    UTF-16 or UTF-32 without that mark must begin with an ASCII or Latin-1 character. ``errors`` has the same meaning as
    for ``bytes.decode``, so invalid bytes raise ``UnicodeDecodeError`` by default.
    """
    return data.decode(json.detect_encoding(data), errors)


def clean(text: str) -> str:
    """Strip surrounding whitespace, invisible characters and one pair of quotes from a value."""
    text = _stripped(text)
    if len(text) >= 2 and text[-1] in _QUOTES.get(text[0], "") and text[-1] not in text[1:-1]:
        text = _stripped(text[1:-1])
    return text


def _stripped(text: str) -> str:
    before = None
    while text != before:
        before, text = text, text.strip().strip(_UNSEEN)
    return text


def boolean(text: str) -> bool:
    word = clean(text).lower()
    if word in _TRUE or word in _FALSE:
        return word in _TRUE
    raise ValueError(f"expected 1 or 0, true or false, got {clean(text)!r}")


def number(text: str) -> float:
    """Parse a number without a unit. Raises ``ValueError`` for anything else."""
    try:
        return float(clean(text))
    except ValueError:
        raise ValueError(f"expected a number like 0.8, got {clean(text)!r}") from None


def seconds(text: str) -> float:
    """Parse a duration such as ``10``, ``10s``, ``1.5 min`` or ``1h30m``, and return it in seconds."""
    typed = clean(text)
    try:
        if not math.isnan(alone := float(typed)):
            return alone
    except ValueError:
        pass
    parts, end = [], 0
    while end < len(typed) and (found := _DURATION.match(typed.lower(), end)):
        parts.append(found.groups())
        end = found.end()
    units = [unit for _, unit in parts]
    if end < len(typed) or not parts or not _SECONDS.keys() >= set(units) or (len(parts) > 1 and "" in units):
        raise ValueError(f"expected a number of seconds, or a duration with a unit like 10s or 5m, got {typed!r}")
    if _may_mean_months(typed):
        raise ValueError(f"a capital M can mean months, which vary in length; write m for minutes, got {typed!r}")
    return sum(float(value) * _SECONDS[unit] for value, unit in parts)


def _may_mean_months(duration: str) -> bool:
    """Return whether a valid duration has the unit ``M``, neither after hours nor before seconds, as ``1H30M`` has it."""
    units = re.findall("[A-Za-z]+", duration)
    sizes = [0, *(_SECONDS[unit.lower()] for unit in units), 0]
    return any(
        unit == "M" and sizes[place] != _SECONDS["h"] and not 0 < sizes[place + 2] <= 1
        for place, unit in enumerate(units)
    )


def whole(text: str) -> int:
    """Parse an integer written as ``3``, as ``3.0`` (the way spreadsheets export it), or as a size like ``256MiB``."""
    typed = clean(text)
    found = re.fullmatch(r"([0-9]+) *([KMGT]iB)", typed, re.IGNORECASE)
    if found:
        return int(found[1]) * _BYTES[found[2].lower()]
    if re.fullmatch(r"[0-9]+ *[KMGT]B?", typed, re.IGNORECASE):
        raise ValueError(f"expected a whole number, got {typed!r}; a number of bytes can have the unit KiB, MiB or GiB")
    try:
        return int(re.sub(r"\.0{1,2}$", "", typed))  # reject 1.000, which means a thousand in many locales
    except ValueError:
        raise ValueError(f"expected a whole number, got {typed!r}") from None


def listed(text: str) -> tuple[str, ...]:
    """Parse a list of values separated by commas, semicolons or whitespace, or a JSON list of strings."""
    typed = clean(text)
    if typed.startswith("[") and typed.endswith("]"):
        try:
            found = json.loads(typed)
        except ValueError:
            found = None  # an address like [::1]:4001 also begins with a bracket
        if isinstance(found, list) and all(isinstance(part, str) for part in found):
            return tuple(filter(None, map(clean, found)))
    return tuple(filter(None, map(clean, re.split(r"[,;\s]+", typed))))


def meant(word: str, known: Iterable[str]) -> str:
    """Return a "; did you mean ...?" suffix with the known word closest to ``word``, or "" if none is close."""
    from difflib import get_close_matches

    names = {re.sub(r"[^a-z0-9]", "", name.lower()): name for name in known}
    near = get_close_matches(re.sub(r"[^a-z0-9]", "", word.lower()), names, 1, 0.75)
    return f"; did you mean {names[near[0]]}?" if near else ""


def format_size(size_bytes: int) -> str:
    """Format a size for people to read, rounded down to one decimal.

    >>> format_size(1_600_000)
    '1.5 MiB'
    """
    # Stored errors contain this text, so it must not change without a new cluster level.
    for unit, shift in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >> shift:
            units, tenths = divmod(10 * size_bytes >> shift, 10)
            return f"{units}.{tenths} {unit}" if tenths else f"{units} {unit}"
    return f"{size_bytes} B"


# Recognizes the environment variables that Kubernetes and Docker inject for a service or a linked container.
#
# Their names begin with the name of the service, so a service called ``tauraft`` or ``tauraft-peers`` produces
# variables that look like misspelled options. Some of them, such as ``TAURAFT_PORT``, are also mistakes that people
# make. Those are told apart by their value.

_PROTOCOL: Final = "(?:TCP|UDP|SCTP)"
# Kubernetes sets the first three forms. Both platforms set the last one, and Docker adds START and END for port ranges.
_UNMISTAKABLE: Final = re.compile(
    rf".+_(?:SERVICE_HOST|SERVICE_PORT|SERVICE_PORT_.+|PORT_\d+_{_PROTOCOL}(?:_(?:ADDR|PROTO|PORT|(?:PORT_)?(?:START|END)))?)"
)
_URL: Final = re.compile(rf"{_PROTOCOL}://.*:\d+", re.IGNORECASE)


def is_injected(variable: str, environment: Mapping[str, str]) -> bool:
    """Return whether a platform, rather than the user, has set ``variable`` in ``environment``."""
    if _UNMISTAKABLE.fullmatch(variable):
        return True
    if variable.endswith("_PORT") and _URL.fullmatch(environment[variable]):
        return True
    # Docker also sets ALIAS_NAME, and copies each variable of the linked container to ALIAS_ENV_<VARIABLE>.
    aliases = (variable[: found.start()] for found in re.finditer("_NAME$|_ENV(?=_)", variable))
    return any(_is_docker_link(alias, environment) for alias in aliases)


def _is_docker_link(alias: str, environment: Mapping[str, str]) -> bool:
    """Return whether ``ALIAS_NAME`` has the form ``/container/alias``."""
    link = re.fullmatch("/[^/]+/([^/]+)", environment.get(f"{alias}_NAME", ""))
    return link is not None and link[1].upper().replace("-", "_") == alias


def shown_number(number: float) -> str:
    """Return ``number`` as text for an error message, or its size if it is too long to be shown."""
    if isinstance(number, int) and number.bit_length() > MAX_SHOWN_BITS:
        return f"a number of {number.bit_length():,} bits"
    return f"{number}"
