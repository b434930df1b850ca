"""Blocks a thread in such a way that signal handlers still run.

Python runs a handler only in the main thread, between two bytecode instructions. A signal does not end that thread's wait
if it arrives just before the wait, or is delivered to another thread. On Windows, it never does. Every wait that the main
thread may be in for long therefore goes through ``wait_in_steps``. A wakeup descriptor would save the idle steps, but the
process has only one, and it belongs to the application.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from tauraft.util import system

CHECK_SIGNALS_S: Final = 0.5 if system.IS_POSIX else 0.1  # the longest delay of a handler; Windows always pays it
_LONGEST_STEP_S: Final = 86_400.0  # Windows cannot wait for more than 49 days at once
# This is the clock of a lock's timeout. ``partial`` hides it from freezegun, under which a wait would never end.
_now_ns: Final = partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC) if system.IS_POSIX else system.monotonic_ns


def wait_in_steps(wait: Callable[[float], object], timeout_s: float | None = None) -> bool:
    """Call ``wait(seconds)`` until its result is true, or return False after ``timeout_s``.

    ``wait`` must return as soon as its event happens, as ``threading.Event.wait`` does, so the steps add no latency.
    """
    step_s = CHECK_SIGNALS_S if threading.get_ident() == threading.main_thread().ident else _LONGEST_STEP_S
    left_s = math.inf if timeout_s is None else max(0.0, timeout_s)
    deadline_s = _now_ns() / 1e9 + left_s
    while not wait(min(step_s, left_s)):
        if left_s <= step_s or (left_s := deadline_s - _now_ns() / 1e9) <= 0:
            return False
    return True


def join(thread: threading.Thread, timeout_s: float | None = None) -> None:
    """Wait for ``thread`` to end, as ``Thread.join`` does."""

    def has_ended(step_s: float) -> bool:
        thread.join(step_s)
        return not thread.is_alive()

    wait_in_steps(has_ended, timeout_s)
