"""Derives a table's SQL columns from its schema, and writes its keys and rows as JSON text.

The SQL database stores each row as a JSON object with the field names as keys. A row that was written before a plugin
upgrade therefore stays readable, and any field added since is NULL.

``describe_table`` returns the SELECT that turns the JSON into typed columns. docs/reference/plugin-reference.md lists the SQL
type of each Python type.

Values that JSON cannot represent are written as strings:

- Bytes use DuckDB's text form of a BLOB, in which unprintable bytes are ``\\xNN``. A cast to BLOB restores them,
  however deeply they are nested.
- A top-level bytes field larger than ``LARGE_BYTES`` is ``\\b64:`` followed by base64, which takes a quarter of the
  space and time.
- Infinite floats and NaN are spelled out.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import math
import re
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from functools import lru_cache, partial
from operator import attrgetter, index
from typing import Any, Final

from tauraft.fsm.codecs.registrations import registered, registrations_in
from tauraft.fsm.codecs.unions import member_finder, stored_value
from tauraft.fsm.declarations.shapes import view_name
from tauraft.fsm.schema import Custom, Enumeration, FixedTuple, Map, OneOf, Record, Repeated, Scalar, Schema, Union
from tauraft.records import dataclass
from tauraft.server.sql.encoded import unwrapped, with_kept_values
from tauraft.util.names import is_bundled

ToJSON = Callable[[Any], str]
_quote: Callable[[str], str] = json.encoder.encode_basestring

LARGE_BYTES: Final = 16 << 10
_BASE64: Final = r"\b64:"
_DECIMAL: Final = "DECIMAL(38,18)"


@dataclass(frozen=True, slots=True)
class SqlType:
    """The SQL form of a Python type. A value's JSON is parsed as the SQL type ``raw``, and then cast to ``name``."""

    raw: str
    name: str
    to_json: ToJSON
    fields: tuple[tuple[str, SqlType], ...] = ()  # the fields of a dataclass or a fixed-length tuple


@dataclass(frozen=True, slots=True)
class TableShape:
    """Describes how one table appears in SQL.

    ``select`` is a query that reads (key, value) rows of JSON from ``{source}`` and returns typed columns.
    """

    view: str
    columns: tuple[tuple[str, str], ...]  # name, type
    select: str
    key_to_json: ToJSON
    row_to_json: ToJSON
    has_key_parts: bool  # the key has a column for each of its parts
    row_fields: tuple[str, ...] | None  # the row fields that have their own columns; None if the row is one column
    defaults: tuple[tuple[str, str], ...] = ()  # the name and the JSON of each row field that an edit may have added

    def cells(self, key: Any, row: Any) -> list[Any]:
        """Return the values of one row as Python objects, in the order of the SQL columns."""
        parts = list(key) if self.has_key_parts else [key]
        return [*parts, row] if self.row_fields is None else [*parts, *(getattr(row, name) for name in self.row_fields)]


def describe_table(table: str, key_schema: Schema, row_schema: Schema) -> TableShape:
    key, row = sql_type(key_schema), _row_type(row_schema)
    columns: list[tuple[str, str, str]] = []  # name, type, expression
    has_key_parts = bool(key.fields) and isinstance(key_schema, FixedTuple)
    if has_key_parts:
        columns += [(f"key_{place}", f.name, f"k._{place}") for place, (_, f) in enumerate(key.fields)]
    else:
        columns.append(("key", key.name, "k"))
    taken = {name for name, _, _ in columns}
    is_spread = isinstance(row_schema, Record) and len({name.lower() for name, _ in row.fields}) == len(row.fields)
    if is_spread:
        for name, field in row.fields:
            # Rename a field whose name clashes with another column, such as one of the key's. SQL names ignore case.
            shown = name
            while shown.lower() in taken:
                shown = f"value_{shown}"
            taken.add(shown.lower())
            columns.append((shown, field.name, f"v.{identifier(name)}"))
    else:
        columns.append(("value", row.name, "v"))
    listed = ", ".join(
        f"{_blob(e) if kind == 'BLOB' and e.startswith('v') else _cast(e, kind)} AS {identifier(name)}"
        for name, kind, e in columns
    )
    key_text, row_text, key_to_json, row_to_json = "key", "value", key.to_json, row.to_json
    if not is_bundled(table):
        is_record = isinstance(row_schema, Record)
        key_text, key_to_json = unwrapped(key_text), with_kept_values(key_to_json, key_schema, is_spread=False)
        row_text = row_text if is_record else unwrapped(row_text)
        row_to_json = with_kept_values(row_to_json, row_schema, is_spread=is_record)
    select = (
        f"SELECT {listed} FROM (SELECT {_read(key_text, key)} AS k, {_read(row_text, row)} AS v FROM {{source}} "
        f"WHERE view = {literal(view_name(table))})"
    )
    shown_columns = tuple((name, kind) for name, kind, _ in columns)
    row_fields = tuple(name for name, _ in row.fields) if is_spread else None
    defaults = () if is_bundled(table) else tuple(_defaults_of(row_schema, row))
    return TableShape(
        view_name(table), shown_columns, select, key_to_json, row_to_json, has_key_parts, row_fields, defaults
    )


def _defaults_of(schema: Schema, row: SqlType) -> Iterator[tuple[str, str]]:
    if isinstance(schema, Record):
        for field, (name, kind) in zip(schema.fields, row.fields, strict=True):
            if field.has_default:
                with suppress(Exception):  # a default factory is plugin code
                    default = field.make_default()
                    yield name, "null" if default is None else kind.to_json(default)


def _blob(text: str) -> str:
    start = literal(_BASE64)
    decoded = f"from_base64(substr({text}, {len(_BASE64) + 1}))"
    return f"CASE WHEN starts_with({text}, {start}) THEN {decoded} ELSE CAST({text} AS BLOB) END"


def _cast(expression: str, kind: str) -> str:
    # A Decimal that is too large for its column becomes NULL, so that one such row does not fail every query.
    return f"{'TRY_CAST' if _DECIMAL in kind else 'CAST'}({expression} AS {kind})"


def _row_type(schema: Schema) -> SqlType:
    if not isinstance(schema, Record):
        return _as_field(sql_type(schema))
    return _record([(field.name, _as_field(sql_type(field.schema))) for field in schema.fields])


def _as_field(kind: SqlType) -> SqlType:
    if kind.name != "BLOB":
        return kind
    to_json = kind.to_json
    return dataclasses.replace(kind, to_json=lambda value: (_field_to_json if type(value) is bytes else to_json)(value))


def identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _read(column: str, kind: SqlType) -> str:
    if kind.raw == "JSON":
        return f"CAST({column} AS JSON)"
    return f"from_json({column}, {literal(json.dumps(kind.raw, ensure_ascii=False))})"


@lru_cache(maxsize=4_096)
def sql_type(schema: Schema) -> SqlType:
    """Return the SQL type of a schema. A type that has no single counterpart in SQL is JSON."""
    match schema:
        case Scalar():
            return _SCALARS[schema.name]
        case Record():
            return _record([(field.name, sql_type(field.schema)) for field in schema.fields])
        case FixedTuple():
            return _struct([(f"_{place}", sql_type(part)) for place, part in enumerate(schema.parts)], iter)
        case Repeated():
            return _list(sql_type(schema.item))
        case Map():
            return _map(sql_type(schema.value)) if schema.has_str_keys else _pairs(schema)
        case Union():
            return _union(schema)
        case OneOf():
            return _converted(_common_type(map(stored_value, schema.values)), stored_value)
        case Enumeration():
            return _converted(_common_type(schema.members.values()), stored_value)
        case Custom():
            return _converted(sql_type(schema.stored), schema.encode)
    return _JSON


def _float_to_json(value: float) -> str:
    return repr(value) if math.isfinite(value) else f'"{value}"'


# Lookup tables: the two hexadecimal digits of each byte value, and the bytes that need no escaping.
_HIGH = bytes(ord(f"{byte:02x}"[0]) for byte in range(256))
_LOW = bytes(ord(f"{byte:02x}"[1]) for byte in range(256))
_PRINTABLE = bytes(byte for byte in range(0x20, 0x7F) if byte != ord("\\"))


def bytes_to_json(value: bytes) -> str:
    """Return a JSON string that DuckDB casts back to the BLOB ``value``.

    Speed matters here: every replica converts every changed row, and holds the GIL while it does, which delays the
    engine's event loop. This function converts 1 MiB in 4 ms.
    """
    if _is_printable(value):
        text = value.decode("ascii")
        return _quote(text) if '"' in text else f'"{text}"'
    # The buffer has room for both quotation marks from the start. Adding them afterwards would copy the text, which is
    # five times as large as the value.
    escaped = bytearray(rb"0\\x0") * len(value)
    escaped += b'0"'
    escaped[0] = ord('"')
    escaped[4::5] = value.translate(_HIGH)
    escaped[5::5] = value.translate(_LOW)
    return escaped.decode("ascii")


def _is_printable(value: bytes) -> bool:
    return value.isascii() and not value.translate(None, _PRINTABLE)


def _field_to_json(value: bytes) -> str:
    """Return the JSON of a row's field, in the form that ``history`` shows. ``sql.json_text`` is much slower at that."""
    if _is_printable(value):
        text = value.decode("ascii")
        return _quote(text) if '"' in text else f'"{text}"'
    if len(value) > LARGE_BYTES:
        return f'"\\{_BASE64}{b2a_base64(value, newline=False).decode("ascii")}"'
    try:
        value.decode()
    except UnicodeDecodeError:
        return bytes_to_json(value)
    if not _READABLE.search(value):
        return bytes_to_json(value)
    slots = bytearray(5 * len(value))  # each byte gets five characters, of which the unused ones are then deleted
    for place, table in enumerate(_SHOWN):
        slots[place::5] = value.translate(table)
    return f'"{slots.translate(None, _UNUSED).decode("ascii")}"'


def _shown(byte: int) -> bytes:
    is_plain = byte in _PRINTABLE or byte in b"\t\n\r"
    return _quote(chr(byte) if is_plain else f"\\x{byte:02X}")[1:-1].encode().ljust(5, _UNUSED)


_READABLE: Final = re.compile(rb"[\t\n\r\x20-\x7f]")
_UNUSED: Final = b"\0"
_SHOWN: Final = tuple(map(bytes, zip(*map(_shown, range(256)), strict=True)))


def any_to_json(value: Any, customs: Mapping[type, Custom] | None = None) -> str:
    """Convert a value to JSON according to its runtime type. This is used when the declared type is too general.

    ``customs`` has the registered types of the value's schema, if that is known.
    """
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
        case date() | time():
            return _iso_to_json(value)
        case timedelta():
            return _timedelta_to_json(value)
        case enum.Enum():
            return any_to_json(value.value)
        case tuple() | list() | frozenset():
            return "[" + ",".join([any_to_json(item, customs) for item in value]) + "]"
        case Mapping() if all(type(name) is str for name in value):
            return "{" + ",".join(f"{_quote(name)}:{any_to_json(value[name], customs)}" for name in sorted(value)) + "}"
        case Mapping():
            return any_to_json([{"key": key, "value": item} for key, item in value.items()], customs)
    custom = registered(type(value), customs)
    if custom is not None:
        return any_to_json(custom.encode(value), customs)
    if not dataclasses.is_dataclass(value):
        return _text_to_json(value)
    named = ((field.name, getattr(value, field.name)) for field in dataclasses.fields(value))
    return "{" + ",".join(f"{_quote(name)}:{any_to_json(item, customs)}" for name, item in named) + "}"


def _iso_to_json(value: date | datetime | time) -> str:
    return f'"{value.isoformat()}"'


def _timedelta_to_json(value: timedelta) -> str:
    return f'"{value.days} days {value.seconds} seconds {value.microseconds} microseconds"'


def _text_to_json(value: Any) -> str:
    return _quote(str(value))


_JSON: Final = SqlType("JSON", "JSON", any_to_json)
_SCALARS: Final[Mapping[str, SqlType]] = {
    "None": SqlType("VARCHAR", "VARCHAR", lambda value: "null"),
    "bool": SqlType("BOOLEAN", "BOOLEAN", lambda value: "true" if value else "false"),
    "int": SqlType("BIGINT", "BIGINT", int.__repr__),
    "float": SqlType("DOUBLE", "DOUBLE", lambda value: _float_to_json(float(value))),
    "str": SqlType("VARCHAR", "VARCHAR", _quote),
    "bytes": SqlType("VARCHAR", "BLOB", bytes_to_json),
    "datetime": SqlType("VARCHAR", "TIMESTAMPTZ", _iso_to_json),
    "date": SqlType("VARCHAR", "DATE", _iso_to_json),
    "time": SqlType("VARCHAR", "TIME", _iso_to_json),
    "timedelta": SqlType("VARCHAR", "INTERVAL", _timedelta_to_json),
    "Decimal": SqlType("VARCHAR", _DECIMAL, _text_to_json),
    "UUID": SqlType("VARCHAR", "UUID", _text_to_json),
}


def _common_type(values: Iterable[Any]) -> SqlType:
    """Return the SQL type for the values of a ``Literal`` or an enum, or JSON if the values have different types."""
    present = [value for value in values if value is not None]
    kinds = {type(value).__name__ for value in present}
    if len(kinds) != 1:
        return _JSON
    if kinds == {"int"} and max(present) >= 1 << 63:
        return _nullable(SqlType("HUGEINT", "HUGEINT", int.__repr__))
    return _nullable(_SCALARS[kinds.pop()])


def _converted(inner: SqlType, convert: Callable[[Any], Any]) -> SqlType:
    to_json = inner.to_json
    return SqlType(inner.raw, inner.name, lambda value: to_json(convert(value)))


def _nullable(inner: SqlType) -> SqlType:
    to_json = inner.to_json
    return SqlType(inner.raw, inner.name, lambda value: "null" if value is None else to_json(value), inner.fields)


def _union(schema: Union) -> SqlType:
    if schema.optional is not None:
        return _nullable(sql_type(schema.optional))
    if schema.tags is None:
        customs = registrations_in(schema)
        return SqlType("JSON", "JSON", partial(any_to_json, customs=customs)) if customs else _JSON
    members = [(_quote(tag), sql_type(part).to_json) for tag, part in zip(schema.tags, schema.parts, strict=True)]
    find = member_finder(schema, members)

    def to_json(value: Any) -> str:
        tag, member_to_json = find(value)
        return f'{{"type":{tag},"value":{member_to_json(value)}}}'

    return _nullable(SqlType("JSON", "JSON", to_json))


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


def _pairs(schema: Map) -> SqlType:
    """Return the SQL type of a mapping whose keys are not strings.

    The type is a MAP if the keys are simple values, and otherwise a list of pairs.
    """
    key, item = sql_type(schema.key), sql_type(schema.value)
    # A MAP needs keys that are distinct in SQL, and never NULL.
    if isinstance(schema.key, Scalar) and schema.key.name in ("int", "date", "time", "UUID"):

        def to_json(value: Mapping[Any, Any]) -> str:
            return "{" + ",".join(f'"{name}":{item.to_json(one)}' for name, one in value.items()) + "}"

        return SqlType(f"MAP(VARCHAR, {item.raw})", f"MAP({key.name}, {item.name})", to_json)
    return _converted(_list(_struct([("key", key), ("value", item)], iter)), lambda value: value.items())


def _record(fields: list[tuple[str, SqlType]]) -> SqlType:
    names = [name for name, _ in fields]
    return _struct(fields, attrgetter(*names) if len(names) > 1 else lambda value: [getattr(value, names[0])])


def _struct(fields: list[tuple[str, SqlType]], read: Callable[[Any], Iterable[Any]]) -> SqlType:
    """Return the SQL type of a dataclass or a fixed-length tuple. ``read(value)`` must return the fields in order."""
    if not fields:
        return SqlType("JSON", "JSON", lambda value: "{}")
    # The template formats integers itself, which is faster. ``index`` only checks their type.
    integer = _SCALARS["int"]
    template = "{" + ",".join(f"{_quote(name)}:{'%d' if field is integer else '%s'}" for name, field in fields) + "}"
    converters = [(place, index if field is integer else field.to_json) for place, (_, field) in enumerate(fields)]

    def to_json(value: Any) -> str:
        parts = [*read(value)]
        for place, convert in converters:
            part = parts[place]
            parts[place] = "null" if part is None else convert(part)
        return template % tuple(parts)

    # SQL names ignore case, and a STRUCT with two equal names would make every query fail.
    if len({name.lower() for name, _ in fields}) < len(fields):
        return SqlType("JSON", "JSON", to_json, tuple(fields))
    raw = ", ".join(f"{identifier(name)} {field.raw}" for name, field in fields)
    final = ", ".join(f"{identifier(name)} {field.name}" for name, field in fields)
    return SqlType(f"STRUCT({raw})", f"STRUCT({final})", to_json, tuple(fields))
