"""Decodes the keys and rows of a watch, after checking that the replica has encoded them with the expected types.

A replica reports the layouts of a table when a watch starts, and again when an upgrade changes them. The watch then
reads rows with the type of its ``TableName``, or with an earlier type that the ``TableName`` knows how to convert.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from tauraft import errors
from tauraft.fsm import TableName
from tauraft.fsm.codecs.caller_types import difference, layout_of
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.fsm.codecs.tolerant import decode_known_fields
from tauraft.protocol import TableLayouts
from tauraft.util.names import is_bundled


class RowReader:
    """Reads a table whose rows have the type ``row``. ``convert`` turns such a row into one of the table's own type."""

    def __init__(self, table: TableName[Any, Any], row: Any, convert: Callable[[Any], Any] | None = None) -> None:
        self._table = table
        keys, rows = compile_codec(table.key, table.fsm), compile_codec(row, table.fsm)
        self.key_of = keys.decode
        decode = rows.decode if is_bundled(table.fsm) else partial(decode_known_fields, rows)
        self.row_of: Callable[[bytes], Any] = decode if convert is None else lambda row: convert(decode(row))
        self.layouts = (b"", b"") if is_bundled(table.fsm) else (layout_of(keys.schema), layout_of(rows.schema))

    def difference(self, layouts: TableLayouts, *, is_strict: bool = False) -> str:
        """Name a difference between the replica's ``layouts`` and this reader's, or return ""."""
        return self.key_difference(layouts, is_strict=is_strict) or difference(
            layouts[1], self.layouts[1], self._table.table, is_strict=is_strict
        )

    def key_difference(self, layouts: TableLayouts, *, is_strict: bool = False) -> str:
        return difference(layouts[0], self.layouts[0], f"the key of {self._table.table}", is_strict=is_strict)


def readers_of(table: TableName[Any, Any]) -> tuple[RowReader, ...]:
    """Return a reader for the table's own row type, and one for each earlier type. Raises ``TypeError``."""
    return RowReader(table, table.row), *[RowReader(table, row, convert) for row, convert in table._earlier]


def choose_reader(readers: tuple[RowReader, ...], layouts: TableLayouts | None) -> RowReader | str:
    """Return the reader for rows with these ``layouts``, or the reason why there is none.

    ``layouts`` is None for the table of a bundled plugin, whose row type is always the table's own.
    """
    if layouts is None:
        return readers[0]
    exact = [reader for reader in readers if reader.layouts == layouts]
    fitting = exact or [reader for reader in readers if not reader.difference(layouts)]
    return fitting[0] if fitting else readers[0].difference(layouts)


def unreadable_rows(table: TableName[Any, Any], why: str) -> errors.InvalidCommand:
    """Return the error for a watch whose ``TableName`` does not fit the cluster's table."""
    return errors.InvalidCommand(
        f"the rows of {table.full} have different types in the cluster than in the TableName of this watch: {why}. "
        "If this process has an older release of the plugin, upgrade it. Otherwise declare the TableName with the "
        "types of the newest version, and add older row types with or_earlier(). If the key has changed, use a "
        "TableName with the old types until the cluster has been upgraded"
    )
