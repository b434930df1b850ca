"""Hides keys, rows, the maps of large tables, change records and stored commands from Python's garbage collector.

A full collection pauses the whole process for up to a microsecond per object, or 0.3 s for 200,000 keys with a TTL. The
collector only looks for reference cycles, and these immutable values cannot be part of one. Reference counting still
frees an untracked object as usual.

The containers of hidden rows must be hidden too. Python spaces its full collections by the number of objects that it
tracks, so hidden rows do not make them rarer. If each collection still followed a reference to every row, filling a
table would take quadratic time. ``docs/internals/loop.md`` compares this design with those that need no ``ctypes``.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterable
from gc import get_referents, is_tracked
from typing import Any, Final

from sortedcontainers import SortedDict

from tauraft.fsm.frozen import FrozenMap, OrderedFrozenSet
from tauraft.fsm.schema import FixedTuple, Record, Scalar, Schema, Union


def find_untrack(python_api: Any) -> Callable[[Any], None]:
    """Return the C function that hides an object, or a function that does nothing if Python does not export it."""
    try:
        # Unlike the attribute of this name, the item is not shared with other libraries.
        function = python_api["PyObject_GC_UnTrack"]
    except AttributeError:
        return lambda _: None
    function.argtypes, function.restype = [ctypes.py_object], None
    return function  # type: ignore[no-any-return]


def _has_known_layout(kind: Callable[[], Any]) -> bool:
    """Return whether the private parts of ``kind``, a class like ``SortedDict``, work as this module expects."""
    try:
        rows = kind()
        rows._list.add(2)
        rows._list.update([3, 1])
        dict.update(rows, {2: "b", 3: "c", 1: "a"})
        (keys,) = rows._list._lists
        return type(keys) is list and keys == [1, 2, 3] and list(rows.items()) == [(1, "a"), (2, "b"), (3, "c")]
    except Exception:
        return False


# Call this only on containers that the collector can track. Other objects have no GC header to update.
untrack: Final = find_untrack(ctypes.pythonapi)
# Hiding raises one of these when the stack is nearly used up. ctypes turns a RecursionError into an ArgumentError.
STACK_ERRORS: Final = (RecursionError, ctypes.ArgumentError)
# A map with at least this many rows is hidden. That needs its sorted list of keys, which is private to
# ``sortedcontainers``, so no map counts as large if a later version keeps its keys differently.
LARGE_MAP_ROWS: Final = 5_000 if _has_known_layout(SortedDict) else sys.maxsize
# The collector tracks these scalars, UUID and Decimal. They are known by name, because
# importing their modules would slow down every start.
_TRACKED_SCALARS: Final = frozenset({"UUID", "Decimal"})
_CONTAINERS: Final = frozenset({tuple, FrozenMap, OrderedFrozenSet})


def never_collect(value: Any) -> None:
    """Hide a row or message from the garbage collector. The value must not be part of a reference cycle."""
    if is_tracked(value):
        try:
            untrack_row(value)
        except STACK_ERRORS:
            pass  # the value stays tracked, which only costs time


def never_collect_all(rows: Iterable[Any], schema: Schema) -> None:
    """Hide many rows of the type ``schema`` from the garbage collector, as ``never_collect`` does for one."""
    hide = untracker(schema)
    for row in filter(is_tracked, rows):
        hide(row)


def store_hidden(rows: Any, key: Any, row: Any) -> None:
    """Do ``rows[key] = row`` for a large ``SortedDict``, and hide the map from the garbage collector."""
    has_split = False
    if key not in rows:
        keys = rows._list
        lists_before = len(keys._lists)
        keys.add(key)
        has_split = len(keys._lists) > lists_before
    dict.__setitem__(rows, key, row)
    try:
        untrack(rows)
        if has_split:
            _hide_sorted_keys(rows)
    except STACK_ERRORS:
        pass  # a write must not fail for lack of the stack that only hiding needs; the next write hides the map


def add_hidden(rows: Any, batch: dict[Any, Any]) -> None:
    """Add a ``batch`` of new keys to a large ``SortedDict``, as ``store_hidden`` does for one."""
    rows._list.update(batch)
    dict.update(rows, batch)
    try:
        untrack(rows)
        _hide_sorted_keys(rows)
    except STACK_ERRORS:
        pass


def never_collect_map(rows: Any) -> None:
    """Hide the ``SortedDict`` ``rows`` if it is large."""
    if len(rows) >= LARGE_MAP_ROWS:
        untrack(rows)
        _hide_sorted_keys(rows)


def _hide_sorted_keys(rows: Any) -> None:
    """Hide the lists, of about a thousand keys each, in which a ``SortedDict`` keeps its keys in order."""
    for keys in filter(is_tracked, rows._list._lists):
        untrack(keys)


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
