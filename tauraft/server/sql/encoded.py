"""Stores the keys and rows that this code cannot read in the history, and decodes them once it can (SAFETY 116).

Such a value is the JSON object ``{"#encoded": BASE64}``, with its exact bytes. No field has that name. The history files
are never rewritten. When DuckDB is loaded, it gets a decoded copy of each line that has become readable.
"""

from __future__ import annotations

import json
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from tauraft.fsm import Table
from tauraft.server.sql.columns import TableShape, ToJSON

ENCODED: Final = '{"#encoded":'


def encoded_to_json(data: bytes) -> str:
    return f'{ENCODED}"{b2a_base64(data, newline=False).decode("ascii")}"}}'


def decoded_lines(changes: Iterable[Sequence[Any]], tables: Mapping[str, tuple[Table[Any, Any], TableShape]]) -> bytes:
    """Return a history line for each (revision, time, view, key, old, new), decoded as far as this code can."""
    lines = []
    for revision, at_us, view, key, *rows in changes:
        table, shape = tables[view]
        key = _decoded(key, table.key_codec.decode, shape.key_to_json)
        old, new = (_decoded(row or "", table.row_codec.decode, shape.row_to_json) for row in rows)
        lines.append(f"{revision}\t{at_us}\t{view}\t{key}\t{old}\t{new}\n")
    return "".join(lines).encode()


def _decoded(text: str, decode: Callable[[bytes], Any], to_json: ToJSON) -> str:
    if not text.startswith(ENCODED):
        return text
    (encoded,) = json.loads(text).values()
    try:
        return to_json(decode(a2b_base64(encoded)))
    except MemoryError:
        raise
    except BaseException:  # decoding runs plugin code
        return text
