"""Hides table rows, change records and the stored commands of held locks from Python's cyclic garbage collector.

A full collection pauses the whole process for up to a microsecond per object, or 0.3 s for 200,000 keys with a TTL. The
collector only looks for reference cycles, and these immutable values cannot be part of one. Reference counting still
frees an untracked object as usual.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable
from gc import get_referents, is_tracked
from typing import Any, Final

from tauraft.fsm.schema import Record, Scalar, Schema, Union

# Call this only on containers that are tracked. Other objects may have no GC header to update.
untrack: Final = ctypes.pythonapi.PyObject_GC_UnTrack
untrack.argtypes, untrack.restype = [ctypes.py_object], None


def never_collect(value: Any) -> None:
    """Hide a row or message from the garbage collector. The value must not be part of a reference cycle."""
    if is_tracked(value):
        untrack_row(value)


def never_collect_all(rows: Iterable[Any], schema: Schema) -> None:
    """Hide many rows of the type ``schema`` from the garbage collector, as ``never_collect`` does for one."""
    hide = untracker(schema)
    for row in filter(is_tracked, rows):
        hide(row)


def untracker(schema: Schema) -> Callable[[Any], None]:
    """Return the fastest function that hides a row of this type, and its contents, from the garbage collector.

    Call the function only on rows that the collector currently tracks.
    """
    return untrack if isinstance(schema, Record) and all(map(_is_scalar, schema.parts)) else untrack_row


def _is_scalar(schema: Schema) -> bool:
    return all(map(_is_scalar, schema.parts)) if isinstance(schema, Union) else isinstance(schema, Scalar)


def untrack_row(row: Any) -> None:
    """Hide ``row``, and the tuples and dataclasses nested in it, from Python's cyclic garbage collector.

    ``gc.is_tracked(row)`` must be true when this is called.
    """
    untrack(row)
    for part in filter(is_tracked, get_referents(row)):
        kind = type(part)
        # The referents of an object include its class. Skip classes, because hasattr() on a class raises an exception
        # internally when it fails, which is slow.
        if kind is tuple or (kind is not type and hasattr(kind, "__dataclass_fields__")):
            untrack_row(part)
