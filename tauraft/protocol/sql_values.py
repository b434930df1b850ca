"""Encodes SQL parameters and result values for the wire.

msgpack natively supports None, booleans, 64-bit numbers, text, bytes and lists. Any other value is sent as a map whose
only key names its type, such as ``{"time": ...}``. Clients import this module, so it must not depend on DuckDB.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from functools import cache
from itertools import chain
from typing import Any, Final

import msgpack

from tauraft.errors import TooLarge
from tauraft.limits import MAX_COMMAND_BYTES, MAX_DEPTH
from tauraft.util.user_input import MAX_SHOWN_BITS, shown_number

_PLAIN: Final = frozenset((type(None), bool, float, str, bytes))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


def to_wire(value: Any, keeps_naive: bool = False) -> Any:
    """Convert a SQL value to a form that msgpack can encode. Raises ``TypeError`` for an unsupported type.

    A datetime without a time zone is taken to be in UTC, unless ``keeps_naive`` is set.
    """
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is int:
        return value if -(1 << 63) <= value < 1 << 63 else {"int": str(value)}
    if kind is list or kind is tuple:
        return [to_wire(item, keeps_naive) for item in value]
    if isinstance(value, datetime):
        if keeps_naive and value.tzinfo is None:
            return {"naive": value.isoformat()}
        aware = value if value.tzinfo is not None else value.replace(tzinfo=UTC)
        return {"datetime": (aware - _EPOCH) // _MICROSECOND}
    if isinstance(value, timedelta):
        return {"timedelta": to_wire(value // _MICROSECOND)}
    if isinstance(value, Mapping):
        return {"map": [[to_wire(key, keeps_naive), to_wire(item, keeps_naive)] for key, item in value.items()]}
    for name, (type_, _) in _as_text().items():
        if isinstance(value, type_):
            return {name: str(value)}
    raise TypeError(f"values of type {kind.__name__} are not supported in SQL parameters or results")


def argument_to_wire(value: Any, option: str) -> Any:
    """Convert a caller's value like ``to_wire``, but first raise ``TooLarge`` if it cannot be sent."""
    # A list may occur any number of times in a value that takes little memory, so each is measured only once.
    measured: dict[tuple[int, int], tuple[object, int]] = {}

    def too_large(found: str) -> TooLarge:
        return TooLarge(f"{option} has {found}; nothing was sent", option=option)

    def least_bytes(part: Any, depth: int) -> int:
        if isinstance(part, str | bytes):
            return 1 + len(part)
        if isinstance(part, int) and part.bit_length() > MAX_SHOWN_BITS:  # it would be sent as text
            raise too_large(f"{shown_number(part)}, but the limit is {MAX_SHOWN_BITS:,} bits")
        if isinstance(part, int | float) or not isinstance(part, list | tuple | Mapping):
            return 1
        if depth > MAX_DEPTH:
            raise too_large(f"a value that is nested more than {MAX_DEPTH} levels deep, or that contains itself")
        if (id(part), depth) not in measured:
            items = chain.from_iterable(part.items()) if isinstance(part, Mapping) else part
            measured[id(part), depth] = part, 1 + sum(least_bytes(item, depth + 1) for item in items)
        return measured[id(part), depth][1]

    if least_bytes(value, 0) > MAX_COMMAND_BYTES:
        raise too_large(f"more than the limit of {MAX_COMMAND_BYTES} bytes")
    return to_wire(value)


def from_wire(value: Any) -> Any:
    if type(value) is list:
        return [from_wire(item) for item in value]
    if type(value) is not dict:
        return value
    ((kind, told),) = value.items()
    match kind:
        case "datetime":
            return _EPOCH + timedelta(microseconds=told)
        case "naive":
            return datetime.fromisoformat(told)
        case "timedelta":
            return timedelta(microseconds=from_wire(told))
        case "map":
            return {from_wire(key): from_wire(item) for key, item in told}
        case "int":
            return int(told)
    return _as_text()[kind][1](told)


@cache
def _as_text() -> Mapping[str, tuple[type, Callable[[str], Any]]]:
    from decimal import Decimal  # imported late, to save half a megabyte in processes that never use SQL

    return {
        "date": (date, date.fromisoformat),
        "time": (time, time.fromisoformat),
        "decimal": (Decimal, Decimal),
        "uuid": (uuid.UUID, uuid.UUID),
    }


def pack_rows(rows: Sequence[Sequence[Any]], *, keeps_naive: bool = False) -> bytes:
    # Most cells need no conversion, and a call for each would take most of the time.
    packed: bytes = msgpack.packb(
        [[cell if type(cell) in _PLAIN else to_wire(cell, keeps_naive) for cell in row] for row in rows]
    )
    return packed


def unpack_rows(data: bytes) -> list[tuple[Any, ...]]:
    rows = msgpack.unpackb(data, strict_map_key=False)
    if set(map(type, chain.from_iterable(rows))).isdisjoint((list, dict)):
        return list(map(tuple, rows))
    return [tuple([from_wire(cell) for cell in row]) for row in rows]
