"""Defines how many bytes a row counts towards the cluster's memory quota (docs/internals/quota.md).

The size estimates the row's memory, but depends only on its encoded bytes. It is therefore the same on every member and
in every Python version, whether or not the row is decoded or its plugin is installed. These sizes decide which commands
are refused, so changing a constant here needs a new cluster level.

tauraft's own tables count too, and take about 80 KiB in a cluster of three members. The total size is not stored on
disk. A replica computes it while loading a snapshot, and updates it while hashing changed rows, because it has their
encoded bytes at those moments anyway. A rollback or a plugin upgrade thus needs no extra code to keep the total right.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import msgpack

from tauraft.fsm.schema import Enumeration, FixedTuple, OneOf, Record, Scalar, Schema, Union

ROW_BYTES: Final = 256  # the base size of a row: its entry in the table, and the Python objects of a simple key and row
# ``ROW_BYTES`` includes up to this many fields and items in the key, and the same number in the row.
FREE_VALUES: Final = 8
VALUE_BYTES: Final = 48  # the size of each further field or item: a Python object and a pointer to it

_SHORT_ARRAY: Final = 0x90  # the first byte of a msgpack array of up to 15 items is this value plus the item count
_LONG_ARRAY: Final = b"\xdd"  # begins a msgpack array, and is followed by the item count in four bytes
_CONTAINERS: Final = frozenset([*range(0x80, 0xA0), *range(0xDC, 0xE0)])  # the first bytes of maps and arrays
_PLAIN: Final = (type(None), bool, int, float, str, bytes)


def row_size(key: bytes, row: bytes, is_flat: bool) -> int:
    """Return how many bytes of the quota an encoded row uses.

    Pass ``is_flat=True`` as a shortcut for rows that are known to have few fields. It does not change the result.
    """
    size = ROW_BYTES + len(key) + len(row)
    return size if is_flat else size + VALUE_BYTES * (_extra_values(key) + _extra_values(row))


def rows_size(keys: Sequence[bytes], rows: Sequence[bytes], is_flat: bool) -> int:
    """Return the sum of ``row_size`` over the rows of one table."""
    size = ROW_BYTES * len(keys) + sum(map(len, keys)) + sum(map(len, rows))
    return size if is_flat else size + VALUE_BYTES * (_extra_values_of_all(keys) + _extra_values_of_all(rows))


def extra_size(schema: Schema, encoded: Sequence[bytes]) -> int:
    """Return how many extra bytes of the quota these keys or rows use because they have many fields.

    The base size of a row covers ``FREE_VALUES`` fields or items. Each further field or item costs ``VALUE_BYTES``.
    """
    most = _most_values(schema)
    if isinstance(schema, Record) and (fields := max(encoded)[0] - _SHORT_ARRAY) <= FREE_VALUES:
        # A dataclass is stored without its trailing default fields, and the first byte gives the number of stored
        # fields. That gives a tighter bound than the schema does.
        most = fields + sum(map(_most_values, schema.parts[:fields]))
    return 0 if most <= FREE_VALUES else VALUE_BYTES * sum(map(_extra_values, encoded))


def is_flat(schema: Schema) -> bool:
    """Return whether no value of this type has more than ``FREE_VALUES`` fields and items."""
    return _most_values(schema) <= FREE_VALUES


def _extra_values_of_all(encoded: Sequence[bytes]) -> int:
    """Return the sum of ``_extra_values``. Unless containers are nested, one call into C counts all the values."""
    containers = [data for data in encoded if len(data) > FREE_VALUES and data[0] in _CONTAINERS]
    if len(containers) > 1:
        arrays: list[Any] = []
        maps: list[Any] = []
        joined = b"".join([_LONG_ARRAY, len(containers).to_bytes(4), *containers])
        msgpack.unpackb(joined, list_hook=arrays.append, object_pairs_hook=maps.append, strict_map_key=False)
        if not maps and len(arrays) == len(containers) + 1:  # the last one is the array around them all
            return sum([count - FREE_VALUES for count in map(len, arrays[:-1]) if count > FREE_VALUES])
    return sum(map(_extra_values, containers))


def _extra_values(data: bytes) -> int:
    if len(data) <= FREE_VALUES:
        return 0  # each value takes at least one byte, so data this short has no extra values
    if data[0] not in _CONTAINERS:
        return 0
    arrays: list[Any] = []
    maps: list[Any] = []
    msgpack.unpackb(data, list_hook=arrays.append, object_pairs_hook=maps.append, strict_map_key=False)
    return max(0, sum(map(len, arrays)) + 2 * sum(map(len, maps)) - FREE_VALUES)


@lru_cache(maxsize=4_096)
def _most_values(schema: Schema) -> float:
    """Return an upper bound on the number of values inside an encoded value of this type, at all depths."""
    match schema:
        case Scalar() if schema.cls in _PLAIN:
            return 0
        case OneOf() if all(type(value) in _PLAIN for value in schema.values):
            return 0
        case Enumeration() if all(type(value) in _PLAIN for value in schema.members.values()):
            return 0
        case Record() | FixedTuple():
            return len(schema.parts) + sum(map(_most_values, schema.parts))
        case Union():
            return max(map(_most_values, schema.parts)) + (0 if schema.tags is None else 2)
    return math.inf
