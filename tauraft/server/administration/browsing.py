"""Returns pages of a table's rows from this replica's current state, for the console and ``cluster.browse``.

Columns have the same names as in SQL (``sql/columns.py``). Unlike SQL, browsing needs no second copy of the state, and
finding a page takes O(log n) time.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, time, timedelta
from enum import Enum
from types import SimpleNamespace
from typing import Any, Final
from uuid import UUID

from tauraft.errors import InvalidArgument
from tauraft.fsm.codecs.codec import CodecError
from tauraft.fsm.codecs.registrations import registered, registrations_in
from tauraft.fsm.schema import Custom
from tauraft.fsm.tables import ABSENT, BEYOND, Table
from tauraft.fsm.tables.kept import KeptKey
from tauraft.limits import MAX_BROWSED_ROWS
from tauraft.protocol.sql_values import from_wire, pack_rows
from tauraft.server.sql.columns import TableShape
from tauraft.server.sql.encoded import known_parts

ENOUGH_BYTES: Final = 1 << 20  # the size of a page; its last row may exceed it
_KEYS: Final = (str, int, bytes, UUID, date, time, timedelta)  # the types of keys that have a single part


def described(tables: Iterable[Table[Any, Any]], shapes: Mapping[str, TableShape]) -> list[dict[str, Any]]:
    """Return the fields of ``tauraft.types.TableInfo`` for each table. ``shapes`` is keyed by table name."""
    return [
        {"name": shape.view, "fsm": table.owner, "columns": shape.columns, "rows": len(table)}
        for table in sorted(tables, key=lambda table: table.owner)
        if (shape := shapes.get(table.name)) is not None
    ]


def browse(
    table: Table[Any, Any],
    shape: TableShape,
    *,
    under: Sequence[Any] = (),
    prefix: str = "",
    limit: int = 100,
    reverse: bool = False,
    longest: int | None = None,
    cursor: bytes | None = None,
    describe: Callable[[Any], Any] | None = None,
) -> tuple[list[bytes], bytes | None]:
    """Return a page of packed rows, and the cursor for the next page or None at the end.

    A key may be a tuple of several parts. A row matches if the first parts of its key equal ``under``, and the next
    part begins with ``prefix``. Text and bytes are truncated to the length ``longest``. Raises ``InvalidArgument``.
    ``describe`` converts each row, for a view whose columns are not the stored ones.
    """
    if not 1 <= limit <= MAX_BROWSED_ROWS:
        raise InvalidArgument(f"limit must be from 1 to {MAX_BROWSED_ROWS}, got {limit}", option="limit")
    try:
        under = [from_wire(part) for part in under]
    except (ArithmeticError, AttributeError, KeyError, TypeError, ValueError) as error:
        raise InvalidArgument(
            f"under= must be a list of the values that a key begins with, such as ['mail'] for the key ('mail', 7); "
            f"got {under!r:.200}",
            option="under",
        ) from error
    if under and not shape.has_key_parts:
        return _the_one(table, shape, under, longest), None
    low, high = _bounds(under, prefix, shape.has_key_parts)
    is_whole = low is None and high is None
    found: list[bytes] = []
    size, last = 0, ABSENT
    try:
        if not is_whole:
            table.check_range(low, high)
        if cursor is not None:
            last = table.key_codec.decode(cursor)
            if type(last) is KeptKey and not table.is_keeping:
                raise CodecError(last.why)
            low, high = (low, last) if reverse else (last, high)
        for key, row in table.stored_range(low, high, reverse=reverse):
            if type(key) is KeptKey and not is_whole:
                continue
            if key == last:
                continue  # skip the last row of the previous page
            if len(found) == limit or size > ENOUGH_BYTES:
                return found, table.key_codec.encode(last)
            found.append(_packed(table, shape, key, row if describe is None else describe(row), longest))
            size += len(found[-1])
            last = key
    except TypeError as error:
        raise InvalidArgument(
            f"the value of under= or prefix= cannot be compared with the keys of the table {table.name} ({error})",
            option="under",
        ) from error
    except CodecError as error:
        raise InvalidArgument(f"the cursor does not belong to {table.name}: {error}", option="cursor") from error
    return found, None


def _the_one(table: Table[Any, Any], shape: TableShape, key: Sequence[Any], longest: int | None) -> list[bytes]:
    """Look up a row in a table whose keys are single values, not tuples.

    ``key`` is a list that contains the one value to look up. Return a list with the packed row, or an empty list.
    """
    row = table.rows.get(key[0], ABSENT) if len(key) == 1 and isinstance(key[0], _KEYS) else ABSENT
    return [] if row is ABSENT else [_packed(table, shape, key[0], row, longest)]


def _packed(table: Table[Any, Any], shape: TableShape, key: Any, row: Any, longest: int | None) -> bytes:
    customs = registrations_in(table.row_codec.schema)
    key, row = known_parts(table.key_codec.schema, key), known_parts(table.row_codec.schema, row)
    return pack_rows([[_readable(cell, longest, customs) for cell in shape.cells(key, row)]])


def _bounds(under: Sequence[Any], prefix: str, has_parts: bool) -> tuple[Any, Any]:
    """Return the inclusive lower and exclusive upper bound of the matching keys."""
    if not prefix:
        return (tuple(under), (*under, BEYOND)) if under else (None, None)
    high = prefix + "\U0010ffff"
    return ((*under, prefix), (*under, high)) if has_parts else (prefix, high)


def _readable(value: Any, longest: int | None, customs: Mapping[type, Custom]) -> Any:
    """Convert ``value`` to types that SQL results can hold."""
    custom = registered(type(value), customs)
    if custom is not None:
        return _readable(custom.encode(value), longest, customs)
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, (str, bytes)):
        return value if longest is None else value[:longest]
    if isinstance(value, SimpleNamespace):
        value = vars(value)
    if isinstance(value, Mapping):
        if all(type(name) is str for name in value):
            return {name: _readable(item, longest, customs) for name, item in value.items()}
        return [
            {"key": _readable(key, longest, customs), "value": _readable(item, longest, customs)}
            for key, item in value.items()
        ]
    if isinstance(value, (tuple, list, frozenset)):
        return [_readable(item, longest, customs) for item in value]
    if not dataclasses.is_dataclass(value):
        return value
    return {field.name: _readable(getattr(value, field.name), longest, customs) for field in dataclasses.fields(value)}
