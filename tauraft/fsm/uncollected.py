"""Hides keys, rows, change records and the stored commands of held locks from Python's cyclic garbage collector.

A full collection pauses the whole process for up to a microsecond per object, or 0.3 s for 200,000 keys with a TTL. The
collector only looks for reference cycles, and these immutable values cannot be part of one. Reference counting still
frees an untracked object as usual.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable
from gc import get_referents, is_tracked
from typing import Any, Final

from tauraft.fsm.frozen import FrozenMap, OrderedFrozenSet
from tauraft.fsm.schema import FixedTuple, Record, Scalar, Schema, Union

# Call this only on containers that are tracked. Other objects may have no GC header to update.
untrack: Final = ctypes.pythonapi.PyObject_GC_UnTrack
untrack.argtypes, untrack.restype = [ctypes.py_object], None
# The collector tracks these scalars: UUID always, and Decimal from Python 3.13 on. They are known by name, because
# importing their modules would slow down every start.
_TRACKED_SCALARS: Final = frozenset({"UUID", "Decimal"})
_CONTAINERS: Final = frozenset({tuple, FrozenMap, OrderedFrozenSet})
_MANY_KEYS: Final = 5_000


def never_collect(value: Any) -> None:
    """Hide a row or message from the garbage collector. The value must not be part of a reference cycle."""
    if is_tracked(value):
        untrack_row(value)


def never_collect_all(rows: Iterable[Any], schema: Schema) -> None:
    """Hide many rows of the type ``schema`` from the garbage collector, as ``never_collect`` does for one."""
    hide = untracker(schema)
    for row in filter(is_tracked, rows):
        hide(row)


def never_collect_sorted_keys(rows: Any) -> None:
    """Hide the lists in which the ``SortedDict`` ``rows`` keeps its keys in order. Call this again when it has grown.

    The collector follows every reference of a tracked list, even to hidden keys. With the four tables of a million rows
    that a trial holds, that takes 0.25 s of a collection's 0.4 s. The lists are private to ``sortedcontainers``, so
    nothing is hidden if it no longer has them.
    """
    if len(rows) >= _MANY_KEYS:
        for keys in filter(is_tracked, getattr(getattr(rows, "_list", None), "_lists", ())):
            untrack(keys)


def never_collect_map(rows: Any) -> None:
    """Hide the ``SortedDict`` ``rows`` itself, whose references cost the collector up to 0.1 s per million rows.

    Up to Python 3.13, a dict is tracked again as soon as it gets a key or row such as a UUID or a dataclass. It then
    counts as young, and the next minor collections walk through it too. Therefore never call this between writes.
    """
    untrack(rows)
    never_collect_sorted_keys(rows)


def untracker(schema: Schema) -> Callable[[Any], None]:
    """Return the fastest function that hides a row of this type, and its contents, from the garbage collector.

    Call the function only on rows that the collector currently tracks.
    """
    return untrack if isinstance(schema, Record) and all(map(_is_scalar, schema.parts)) else untrack_row


def stays_tracked(schema: Schema) -> bool:
    """Return whether values of this type may need hiding. The collector drops a tuple of scalars by itself."""
    return not all(map(_is_scalar, schema.parts if isinstance(schema, FixedTuple) else (schema,)))


def _is_scalar(schema: Schema) -> bool:
    """Return whether all values of this type are scalars that the collector never tracks."""
    if isinstance(schema, Union):
        return all(map(_is_scalar, schema.parts))
    return isinstance(schema, Scalar) and schema.name not in _TRACKED_SCALARS


def untrack_row(row: Any) -> None:
    """Hide ``row``, and the containers, dataclasses and scalars nested in it, from Python's cyclic garbage collector.

    ``gc.is_tracked(row)`` must be true when this is called.
    """
    untrack(row)
    for part in filter(is_tracked, get_referents(row)):
        kind = type(part)
        # The referents of an object include its class. Skip classes, because hasattr() on a class raises an exception
        # internally when it fails, which is slow.
        if kind is type:
            continue
        if kind in _CONTAINERS:
            untrack_row(part)
        elif kind.__name__ in _TRACKED_SCALARS:
            untrack(part)
        elif hasattr(kind, "__dataclass_fields__"):
            untrack_row(part)
