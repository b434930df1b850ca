"""Formats how long ago something happened, for log messages and for the command line."""

from __future__ import annotations

from datetime import UTC, datetime


def how_long_since(instant: datetime) -> str:
    """Format the time since ``instant`` by this machine's wall clock, as "7 s", "4 m", "3 h" or "2 d"."""
    seconds = max(0, int((datetime.now(UTC) - instant).total_seconds()))
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"
