"""Waits for conditions that no event signals: ``wait_until`` in sync code, and ``await until`` in async code."""

from __future__ import annotations

import time
from collections.abc import Callable

import anyio


def wait_until[T](
    condition: Callable[[], T | None], reason: str = "", *, timeout_s: float = 30, every_s: float | None = None
) -> T:
    """Poll ``condition``, and return its first true result. Raise ``AssertionError`` after ``timeout_s``.

    ``reason`` describes the expected state in that error. Without ``every_s``, the pause between two polls grows from
    5 ms to 20 ms, so that a short wait ends promptly and a long one costs little.
    """
    began_s = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - began_s
        if waited_s >= timeout_s:
            raise _timed_out(reason, timeout_s)
        time.sleep(min(max(waited_s / 10, 0.005), 0.02) if every_s is None else every_s)
    return found


async def until[T](
    condition: Callable[[], T | None], reason: str = "", *, timeout_s: float = 20, every_s: float = 0.01
) -> T:
    """Like ``wait_until``, but on the clock of the running event loop, which may be a virtual one."""
    with anyio.move_on_after(timeout_s):
        while not (found := condition()):
            await anyio.sleep(every_s)
        return found
    raise _timed_out(reason, timeout_s)


def _timed_out(reason: str, timeout_s: float) -> AssertionError:
    return AssertionError(f"timed out after {timeout_s:g} s while waiting until {reason or 'the condition is true'}")
