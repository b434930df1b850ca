"""How a table's keys and rows look in SQL: type hints become columns, values become JSON text.

History and state hold keys and rows as JSON, with objects by field name. So rows of an older version of a plugin can be read with a newer
one: a new field is NULL in them. ``describe_table`` gives the SELECT that turns them into typed columns: int BIGINT, float DOUBLE, bool
BOOLEAN, str VARCHAR, bytes BLOB, datetime TIMESTAMPTZ, ``X | None`` as X, sequences X[], mappings MAP, dataclasses STRUCT, fixed tuples
STRUCT(_0, _1...). What has no single type in SQL (other unions, Any) is JSON.

Bytes in JSON are written as DuckDB writes a BLOB as text: printable ASCII as it is, every other byte as ``\\xNN``. So casting that text to
BLOB gives them back, wherever they are nested. A row's own field of more than ``LARGE_BYTES`` is in base64 instead, after ``\\b64:``, which
takes a quarter of the room and of the time. Infinite floats and NaN are strings.

Each dataclass gets a generated function, as in ``tauraft.fsm.codec``: a loop over its fields takes three times as long.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import math
import types
import typing
from binascii import b2a_base64
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any, Final, Literal

from tauraft.fsm.codec import field_codecs
from tauraft.fsm.shapes import view_name
from tauraft.records import dataclass

ToJSON = Callable[[Any], str]
_quote: Callable[[str], str] = json.encoder.encode_basestring

LARGE_BYTES: Final = 16 << 10
_BASE64: Final = r"\b64:"


@dataclass(frozen=True, slots=True)
class SqlType:
    """``raw``: the type as which its JSON is read. ``name``: the type to which that is cast; it differs for bytes and
    datetimes only.
    """

    raw: str
    name: str
    to_json: ToJSON
    fields: tuple[tuple[str, SqlType], ...] = ()  # of a dataclass or a fixed tuple


@dataclass(frozen=True, slots=True)
class TableShape:
    """A table in SQL. ``select`` reads (key, value) rows of JSON from ``{source}`` and gives typed columns."""

    view: str
    columns: tuple[tuple[str, str], ...]  # name, type
    select: str
    key_to_json: ToJSON
    row_to_json: ToJSON
    has_key_parts: bool  # the key has a column for each of its parts
    row_fields: tuple[str, ...] | None  # the row has a column for each of these; None: one for all of it

    def cells(self, key: Any, row: Any) -> list[Any]:
        """What ``select`` gives for that row, as Python has it."""
        parts = list(key) if self.has_key_parts else [key]
        return [*parts, row] if self.row_fields is None else [*parts, *(getattr(row, name) for name in self.row_fields)]


def describe_table(table: str, key_hint: Any, row_hint: Any) -> TableShape:
    key, row = sql_type(key_hint), _row_type(row_hint)
    columns: list[tuple[str, str, str]] = []  # name, type, expression
    has_key_parts = bool(key.fields) and not _is_dataclass(key_hint)
    if has_key_parts:
        columns += [(f"key_{place}", f.name, f"k._{place}") for place, (_, f) in enumerate(key.fields)]
    else:
        columns.append(("key", key.name, "k"))
    taken = {name for name, _, _ in columns}
    is_spread = _is_dataclass(row_hint) and len({name.lower() for name, _ in row.fields}) == len(row.fields)
    if is_spread:
        for name, field in row.fields:
            # Names in SQL ignore case, and the key's columns are in the same table.
            shown = name
            while shown.lower() in taken:
                shown = f"value_{shown}"
            taken.add(shown.lower())
            columns.append((shown, field.name, f"v.{identifier(name)}"))
    else:
        columns.append(("value", row.name, "v"))
    listed = ", ".join(
        f"{_blob(e) if kind == 'BLOB' and e.startswith('v') else f'CAST({e} AS {kind})'} AS {identifier(name)}"
        for name, kind, e in columns
    )
    select = (
        f"SELECT {listed} FROM (SELECT {_read('key', key)} AS k, {_read('value', row)} AS v FROM {{source}} "
        f"WHERE view = {literal(view_name(table))})"
    )
    shown_columns = tuple((name, kind) for name, kind, _ in columns)
    row_fields = tuple(name for name, _ in row.fields) if is_spread else None
    return TableShape(view_name(table), shown_columns, select, key.to_json, row.to_json, has_key_parts, row_fields)


def _blob(text: str) -> str:
    start = literal(_BASE64)
    decoded = f"from_base64(substr({text}, {len(_BASE64) + 1}))"
    return f"CASE WHEN starts_with({text}, {start}) THEN {decoded} ELSE CAST({text} AS BLOB) END"


def _row_type(hint: Any) -> SqlType:
    if not _is_dataclass(hint):
        return _may_be_large(sql_type(hint))
    kind, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    return _struct(
        [(field.name, _may_be_large(sql_type(codec.hint))) for field, codec in field_codecs(kind, arguments)], kind
    )


def _may_be_large(kind: SqlType) -> SqlType:
    if kind.name != "BLOB":
        return kind
    to_json = kind.to_json
    return dataclasses.replace(
        kind,
        to_json=lambda value: (
            _large_to_json(value) if type(value) is bytes and len(value) > LARGE_BYTES else to_json(value)
        ),
    )


def identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _read(column: str, kind: SqlType) -> str:
    if kind.raw == "JSON":
        return f"CAST({column} AS JSON)"
    return f"from_json({column}, {literal(json.dumps(kind.raw, ensure_ascii=False))})"


@lru_cache(maxsize=4_096)
def sql_type(hint: Any) -> SqlType:
    """The SQL type of a type hint that ``tauraft.fsm.codec`` accepts."""
    if hint in _SCALARS:
        return _SCALARS[hint]
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        return _union([a for a in arguments if a is not type(None)])
    if origin is Literal:
        return _same([type(a) for a in arguments])
    if origin is tuple and not (len(arguments) == 2 and arguments[1] is Ellipsis):
        return _struct([(f"_{place}", sql_type(a)) for place, a in enumerate(arguments) if a != ()], None)
    if origin in (tuple, list, Sequence):
        return _list(sql_type(arguments[0]))
    if origin in (dict, Mapping):
        return _map(sql_type(arguments[1]))
    kind = origin or hint
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        inner = _same([type(member.value) for member in kind])
        to_json = inner.to_json
        return SqlType(inner.raw, inner.name, lambda value: to_json(value.value))
    if _is_dataclass(hint):
        return _struct([(field.name, sql_type(codec.hint)) for field, codec in field_codecs(kind, arguments)], kind)
    return SqlType("JSON", "JSON", any_to_json)


def _is_dataclass(hint: Any) -> bool:
    kind = typing.get_origin(hint) or hint
    return isinstance(kind, type) and dataclasses.is_dataclass(kind)


def _float_to_json(value: float) -> str:
    return repr(value) if math.isfinite(value) else f'"{value}"'


# For each byte value, its two hexadecimal digits, and the bytes that are written as they are.
_HIGH = bytes(ord(f"{byte:02x}"[0]) for byte in range(256))
_LOW = bytes(ord(f"{byte:02x}"[1]) for byte in range(256))
_PRINTABLE = bytes(byte for byte in range(0x20, 0x7F) if byte != ord("\\"))


def bytes_to_json(value: bytes) -> str:
    """A JSON string that DuckDB casts to this BLOB.

    Every change of a row is written in this way, on each replica, by a thread beside the engine's loop. Each operation below holds the GIL
    until it is finished, so these are the fastest that Python has: 1 MiB takes 4 ms in all.
    """
    if _is_printable(value):
        text = value.decode("ascii")
        return _quote(text) if '"' in text else f'"{text}"'
    # The two quotation marks take the places of the first and the last digit from the start: each copy of a large value would take five
    # times its size.
    escaped = bytearray(rb"0\\x0") * len(value)
    escaped += b'0"'
    escaped[0] = ord('"')
    escaped[4::5] = value.translate(_HIGH)
    escaped[5::5] = value.translate(_LOW)
    return escaped.decode("ascii")


def _is_printable(value: bytes) -> bool:
    return value.isascii() and not value.translate(None, _PRINTABLE)


def _large_to_json(value: bytes) -> str:
    if _is_printable(value):
        return bytes_to_json(value)
    return f'"\\{_BASE64}{b2a_base64(value, newline=False).decode("ascii")}"'


def any_to_json(value: Any) -> str:
    """Convert a value by its own type, when its declared type does not say enough."""
    match value:
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
        case int():
            return int.__repr__(value)
        case float():
            return _float_to_json(value)
        case str():
            return _quote(value)
        case bytes():
            return bytes_to_json(value)
        case datetime():
            return f'"{value.isoformat()}"'
        case enum.Enum():
            return any_to_json(value.value)
        case tuple() | list():
            return "[" + ",".join(map(any_to_json, value)) + "]"
        case Mapping():
            return "{" + ",".join(f"{_quote(name)}:{any_to_json(value[name])}" for name in sorted(value)) + "}"
    named = ((field.name, getattr(value, field.name)) for field in dataclasses.fields(value))
    return "{" + ",".join(f"{_quote(name)}:{any_to_json(item)}" for name, item in named) + "}"


_SCALARS: Mapping[Any, SqlType] = {
    int: SqlType("BIGINT", "BIGINT", int.__repr__),
    float: SqlType("DOUBLE", "DOUBLE", lambda value: _float_to_json(float(value))),
    bool: SqlType("BOOLEAN", "BOOLEAN", lambda value: "true" if value else "false"),
    str: SqlType("VARCHAR", "VARCHAR", _quote),
    bytes: SqlType("VARCHAR", "BLOB", bytes_to_json),
    datetime: SqlType("VARCHAR", "TIMESTAMPTZ", lambda value: f'"{value.isoformat()}"'),
    None: SqlType("VARCHAR", "VARCHAR", lambda value: "null"),
    type(None): SqlType("VARCHAR", "VARCHAR", lambda value: "null"),
}


def _same(kinds: list[type]) -> SqlType:
    """The SQL type of Literal values or enum members: theirs, if all have the same type; otherwise JSON."""
    return sql_type(kinds[0]) if len(set(kinds)) == 1 else SqlType("JSON", "JSON", any_to_json)


def _union(members: list[Any]) -> SqlType:
    if len(members) != 1:
        return SqlType("JSON", "JSON", any_to_json)
    inner = sql_type(members[0])
    to_json = inner.to_json
    return SqlType(inner.raw, inner.name, lambda value: "null" if value is None else to_json(value), inner.fields)


def _list(inner: SqlType) -> SqlType:
    to_json = inner.to_json
    return SqlType(f"{inner.raw}[]", f"{inner.name}[]", lambda value: "[" + ",".join(map(to_json, value)) + "]")


def _map(inner: SqlType) -> SqlType:
    to_json = inner.to_json
    return SqlType(
        f"MAP(VARCHAR, {inner.raw})",
        f"MAP(VARCHAR, {inner.name})",
        lambda value: "{" + ",".join(f"{_quote(name)}:{to_json(value[name])}" for name in sorted(value)) + "}",
    )


def _struct(fields: list[tuple[str, SqlType]], kind: type | None) -> SqlType:
    """``kind`` None: a tuple."""
    if not fields:
        return SqlType("JSON", "JSON", lambda value: "{}")
    raw = ", ".join(f"{identifier(name)} {field.raw}" for name, field in fields)
    final = ", ".join(f"{identifier(name)} {field.name}" for name, field in fields)
    # Names in SQL ignore case: one such type would end all queries.
    is_one_type = len({name.lower() for name, _ in fields}) == len(fields)
    scope = {f"j{place}": field.to_json for place, (_, field) in enumerate(fields)}
    parts = []
    for place, (name, _) in enumerate(fields):
        label = f"{_quote(name)}:".replace("{", "{{").replace("}", "}}")
        parts.append(f"{label}{{j{place}(v[{place}])}}" if kind is None else f"{label}{{j{place}(v.{name})}}")
    # The source consists of field names, which are identifiers.
    to_json: ToJSON = eval(f"lambda v: f'{{{{{','.join(parts)}}}}}'", scope)
    if not is_one_type:
        return SqlType("JSON", "JSON", to_json, tuple(fields))
    return SqlType(f"STRUCT({raw})", f"STRUCT({final})", to_json, tuple(fields))
