"""Stores the keys and rows that this code cannot read in the history, and decodes them once it can (SAFETY 116).

Such a value is the JSON object ``{"#encoded": BASE64}``, with its exact bytes. No field has that name. For a kept key or
row (SAFETY 115), the object also has what this code can read: a row's fields, or any other value under ``"#value"``.

The history files are never rewritten. When DuckDB is loaded, it gets a decoded copy of each line that has become readable.
The metadata of a sealed file names the views that have such lines in it, so that loading need not read the other files.
"""

from __future__ import annotations

import json
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from tauraft.fsm import Table
from tauraft.fsm.codecs.overwriting import stored_parts
from tauraft.fsm.codecs.tolerant import tolerant_codec
from tauraft.fsm.codecs.unions import stored_forms
from tauraft.fsm.packing import unpack_bytes
from tauraft.fsm.schema import Enumeration, FixedTuple, OneOf, Record, Repeated, Schema, Union
from tauraft.fsm.tables.kept import KEPT

if TYPE_CHECKING:
    from tauraft.server.sql.columns import TableShape, ToJSON

ENCODED: Final = '{"#encoded":'
ENCODED_TAG: Final = "tauraft.encoded."  # followed by a view's name, this is a key in the metadata of a sealed file


def encoded_to_json(data: bytes) -> str:
    return f'{ENCODED}"{b2a_base64(data, newline=False).decode("ascii")}"}}'


def with_kept_values(to_json: ToJSON, schema: Schema, *, is_spread: bool) -> ToJSON:
    """Extend ``to_json`` to kept keys and rows. With ``is_spread``, a dataclass's fields stand beside the bytes."""

    def any_value_to_json(value: Any) -> str:
        if type(value) not in KEPT:
            return to_json(value)
        known, start = known_parts(schema, value), encoded_to_json(value.data)[:-1]
        text = "{}" if known is None else to_json(known)
        if text == "{}":
            return start + "}"
        return f"{start},{text[1:]}" if is_spread else f'{start},"#value":{text}}}'

    return any_value_to_json


def unwrapped(column: str) -> str:
    """Return the SQL expression for the JSON of a column that is not spread, without the bytes of a kept value."""
    # The brace is doubled, because the statement goes through ``str.format``.
    inner = f"""CAST({column} -> '$."#value"' AS VARCHAR)"""
    return f"CASE WHEN starts_with({column}, '{{{ENCODED}') THEN {inner} ELSE {column} END"


def known_parts(schema: Schema, value: Any) -> Any:
    """Return what SQL and the console can show of a key or row. One that is not kept is returned as it is.

    An unknown member of an enum or a ``Literal`` appears as its value, and any other unreadable part as None. A dataclass
    with such a part becomes a ``SimpleNamespace``.
    """
    return _known_parts(schema, unpack_bytes(value.data)) if type(value) in KEPT else value


def _known_parts(schema: Schema, packed: Any) -> Any:
    with suppress(Exception):  # decoding runs plugin code
        return tolerant_codec(schema, keeps_unknown=False, freezes=True).unpack(packed)
    parts = [_known_parts(*part) for part in stored_parts(schema, packed)]
    match schema:
        case Enumeration() | OneOf() if type(packed) in stored_forms(schema):
            return packed
        case Record(fields=fields):
            parts += [field.make_default() if field.has_default else None for field in fields[len(parts) :]]
            return SimpleNamespace(**{field.name: part for field, part in zip(fields, parts, strict=True)})
        case FixedTuple() if len(parts) == len(schema.parts):
            return tuple(parts)
        case Repeated() if parts and all(part is not None for part in parts):
            return tuple(parts)
        case Union() if parts and schema.optional is not None:
            return parts[0]
    return None


def decoded_lines(changes: Iterable[Sequence[Any]], tables: Mapping[str, tuple[Table[Any, Any], TableShape]]) -> bytes:
    """Return a history line for each row of ``internal.changes``, decoded as far as this code can."""
    lines = []
    for revision, at_us, view, key, *rows, command, sender in changes:
        table, shape = tables[view]
        key = _decoded(key, table.key_codec.decode, shape.key_to_json)
        old, new = (_decoded(row or "", table.row_codec.decode, shape.row_to_json) for row in rows)
        lines.append(f"{revision}\t{at_us}\t{view}\t{key}\t{old}\t{new}\t{command or ''}\t{sender or ''}\n")
    return "".join(lines).encode()


def _decoded(text: str, decode: Callable[[bytes], Any], to_json: ToJSON) -> str:
    if not text.startswith(ENCODED):
        return text
    encoded = json.loads(text)["#encoded"]
    try:
        return to_json(decode(a2b_base64(encoded)))
    except MemoryError:
        raise
    except BaseException:  # decoding runs plugin code
        return text
