"""Parses the times and revisions that options accept."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Final

import click

_A_TIME: Final = "a time with a UTC offset, such as 2030-01-31T09:00:00Z"
_REVISION: Final = click.IntRange(0, (1 << 63) - 1)


def read_time(text: str) -> datetime:
    """Parse an ISO 8601 time with a UTC offset, or a time as the commands print it. Use it as an option's ``type``."""
    with suppress(ValueError):
        at = datetime.fromisoformat(text.replace(" UTC", "Z"))
        if at.utcoffset() is not None:
            return at
    raise click.BadParameter(f"expected {_A_TIME}, got {text!r}")


def read_revision_or_time(text: str) -> int | datetime:
    """Parse digits as a revision, and any other text as ``read_time`` does."""
    if text.isascii() and text.isdigit():
        return int(_REVISION(text))
    try:
        return read_time(text)
    except click.BadParameter:
        raise click.BadParameter(f"expected a revision or {_A_TIME}, got {text!r}") from None
