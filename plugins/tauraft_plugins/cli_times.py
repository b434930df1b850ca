"""Reads the dates that the plugins' command lines accept."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

import click


def read_time(text: str) -> datetime:
    """Parse an ISO 8601 time with a UTC offset, or a time as the commands print it."""
    with suppress(ValueError):
        at = datetime.fromisoformat(text.replace(" UTC", "Z"))
        if at.utcoffset() is not None:
            return at
    raise click.BadParameter(f"expected a time with a UTC offset, such as 2030-01-31T09:00:00Z, got {text!r}")
