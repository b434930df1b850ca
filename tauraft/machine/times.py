"""Converts between the nanoseconds of the cluster's clocks and the ``datetime`` and ``timedelta`` of handlers.

The results are replicated, so all arithmetic is on integers. A float cannot hold today's time in nanoseconds.
"""

from __future__ import annotations

from datetime import UTC, timedelta
from typing import Final, Literal

from tauraft.fsm.dates import datetime
from tauraft.machine.timers import END

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def wall_time_of(wall_ns: int) -> datetime:
    """Return a time of the wall clock as a ``datetime`` in UTC, rounded down to microseconds."""
    return EPOCH + timedelta(microseconds=wall_ns // 1000)


def deadline_of(when: timedelta | datetime, clock: str | None, now_ns: int) -> tuple[int, Literal["cluster", "wall"]]:
    """Return a timer's deadline in nanoseconds, and its clock. ``clock`` is what the handler has passed, if anything."""
    implied: Literal["cluster", "wall"]
    if isinstance(when, timedelta):
        kind, implied, limit = "timedelta", "cluster", "ends within 292 years of the cluster's start"
        at_ns = now_ns + _nanoseconds(when)
    elif when.utcoffset() is None:
        raise ValueError(
            "context.schedule expects a datetime with a time zone, got a naive one; pass tzinfo=UTC, or compute the "
            "time from context.wall_time"
        )
    else:
        kind, implied, limit = "datetime", "wall", "is between 1677-09-22 and 2262-04-11"
        at_ns = _nanoseconds(when - EPOCH)
    if clock not in (None, implied):
        raise ValueError(
            f"context.schedule puts a {kind} on the {implied} clock, got clock={clock!r}; leave out clock=, and pass a "
            "timedelta for the cluster clock or a datetime for the wall clock"
        )
    if abs(at_ns) > END:
        raise ValueError(f"context.schedule expects a {kind} that {limit}, got {when}")
    return at_ns, implied


def _nanoseconds(duration: timedelta) -> int:
    return ((duration.days * 86_400 + duration.seconds) * 1_000_000 + duration.microseconds) * 1000
