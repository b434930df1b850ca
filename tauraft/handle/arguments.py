"""Validates the arguments of a handle's methods, before anything is sent."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import Final

from tauraft import errors
from tauraft.limits import MAX_DURATION_S
from tauraft.types import as_seconds

MAX_TIMEOUT_S: Final = 60.0


def as_bytes(value: object, option: str = "value") -> bytes:
    """Return bytes unchanged, and text encoded as UTF-8. ``option`` names the argument in errors."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise errors.InvalidArgument(
                f"{option} cannot be encoded as UTF-8; nothing was sent", option=option
            ) from error
    raise TypeError(f"{option} must be bytes or str, not {type(value).__name__}")


def _seconds(value: object, option: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        if isinstance(value, timedelta):
            return as_seconds(value)
        raise TypeError(f"{option} must be a number of seconds or a timedelta, not {type(value).__name__}")
    try:
        seconds = float(value)
    except OverflowError:  # an int with hundreds of digits
        seconds = math.inf if value > 0 else -math.inf
    if math.isnan(seconds):
        raise errors.InvalidTimeout(f"{option} must be a number, got NaN; nothing was sent", option=option)
    return seconds


def check_timeout(timeout: object) -> float | None:
    """Validate how long a call may take to get the cluster's answer, and return that timeout in seconds.

    It must be None, or over 0 and at most 60 seconds. For a call that waits in a queue, such as acquiring a lock, use
    ``check_patience`` instead.
    """
    if timeout is None:
        return None
    seconds = _seconds(timeout, "timeout")
    if not 0 < seconds <= MAX_TIMEOUT_S:
        raise errors.InvalidTimeout(
            f"timeout is {seconds:g} s; it must be over 0 and at most {MAX_TIMEOUT_S:g}; nothing was sent",
            option="timeout",
        )
    return seconds


def check_patience(timeout: object) -> float | None:
    """Validate and return the timeout of a wait, in seconds.

    Zero means not to wait. None, or more than ``MAX_DURATION_S``, means to wait forever.
    """
    if timeout is None:
        return None
    seconds = _seconds(timeout, "timeout")
    if seconds < 0:
        raise errors.InvalidTimeout(
            f"timeout is {seconds:g} s; it must not be negative; nothing was sent", option="timeout"
        )
    return None if seconds > MAX_DURATION_S else seconds


def check_ttl(ttl: object, option: str = "ttl") -> float | None:
    """Validate and return a ttl: None, or over 0 and at most ``MAX_DURATION_S`` seconds."""
    if ttl is None:
        return None
    seconds = _seconds(ttl, option)
    if not 0 < seconds <= MAX_DURATION_S:
        raise errors.InvalidArgument(f"{option} is {seconds:g} s; it must be over 0; nothing was sent", option=option)
    return seconds
