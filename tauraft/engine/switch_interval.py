"""Lowers the interpreter's switch interval while cluster objects run, and restores the application's value afterwards.

The switch interval is how long a thread waits for the GIL before a busy thread is made to release it. With Python's
default of 5 ms, a busy thread makes a ``kv.put`` take 6 to 44 ms instead of 1 to 4 ms, because the engine needs the GIL
several times for each call.

The setting belongs to the application, so this module never raises it above the application's value. If the application
changes it while a cluster object runs, the new value is left alone. A forked child begins with the application's value.
"""

from __future__ import annotations

import sys
import threading

from tauraft.util import forks

_guard = threading.RLock()  # reentrant, because a signal handler may close a cluster at any line
_wanted: dict[int, float] = {}  # the interval that each user of ``lower`` wants, by the user's id()
_theirs = 0.0  # the application's value
_ours: float | None = None  # the value that this module set last, or None while no user needs a lower interval


def lower(user: object, seconds: float) -> None:
    """Keep the GIL switch interval (``sys.setswitchinterval``) at or below ``seconds``.

    ``user`` is any object that identifies the caller. Pass the same object to ``restore`` to lift the limit.
    """
    global _theirs
    with _guard:
        if sys.getswitchinterval() != _ours:
            _theirs = sys.getswitchinterval()
        _wanted[id(user)] = seconds
        _set()


def restore(user: object) -> None:
    """Undo an earlier ``lower(user, ...)``. Do nothing if there was no such call."""
    with _guard:
        if _wanted.pop(id(user), None) is not None:
            _raise_again()


def _raise_again() -> None:
    global _ours
    if sys.getswitchinterval() == _ours:
        _set()
    if not _wanted:
        _ours = None


def _set() -> None:
    global _ours
    # Add a tenth of a microsecond, because Python rounds down to whole microseconds. Without it, restoring the value
    # that Python reported could lose one microsecond.
    sys.setswitchinterval(min([_theirs, *_wanted.values()]) + 1e-7)
    _ours = sys.getswitchinterval()


def _after_fork_in_child() -> None:
    global _guard
    _guard = threading.RLock()
    _wanted.clear()
    _raise_again()


forks.in_child(_after_fork_in_child)
