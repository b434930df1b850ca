"""Keeps Python's garbage collector away from rows, from what is remembered of their changes, and from the messages of holds.

A full pass of the collector stops the whole process, for up to a microsecond an object: 0.3 s with 200,000 keys that have a ttl. It looks for
cycles of references, and these are immutable values that cannot be part of one. Untracked, they are freed with their last reference, as ever.
"""

from __future__ import annotations

import ctypes
from gc import get_referents, is_tracked
from typing import Any, Final

# For containers that are tracked only: others have no place in which that is noted.
untrack: Final = ctypes.pythonapi.PyObject_GC_UnTrack
untrack.argtypes, untrack.restype = [ctypes.py_object], None


def never_collect(value: Any) -> None:
    """For a row or a message, which nothing can refer to in a circle."""
    if is_tracked(value):
        untrack_row(value)


def untrack_row(row: Any) -> None:
    """The row, which is tracked, with the tuples and dataclasses in it."""
    untrack(row)
    for part in filter(is_tracked, get_referents(row)):
        kind = type(part)
        # An object refers to its class, too, and to ask that for what it lacks would cost an exception.
        if kind is tuple or (kind is not type and hasattr(kind, "__dataclass_fields__")):
            untrack_row(part)
