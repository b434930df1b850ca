"""Reads the rows that tables had at a past moment, in the form in which ``cluster.browse`` returns present rows.

Every query about the past has a large fixed cost, whatever it returns. This module therefore answers a page's reads
with few queries: it looks up many keys at once, and it keeps small tables in memory until the request ends.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

from tauraft.errors import Refused, TooLarge
from tauraft.types import Rows, TableInfo

Row: TypeAlias = dict[str, Any]
MOST_KEPT_ROWS: Final = 1_000  # a table with more rows is queried for each read
_KEY: Final = re.compile(r"key(_\d+)?")


def is_key(column: str) -> bool:
    return _KEY.fullmatch(column) is not None


class Past:
    """The tables at one past moment, for one request. ``sql`` runs a query as of that moment.

    In the methods, ``longest`` allows values to be truncated to that length, which keeps a result within its size limit.
    """

    def __init__(self, sql: Callable[[str, Sequence[Any]], Awaitable[Rows]], tables: Sequence[TableInfo]) -> None:
        self._sql = sql
        self._tables = {table.name: table for table in tables}
        self._queried: set[str] = set()
        self._kept: dict[str, list[Row] | None] = {}  # None for a table that is too large

    async def rows(
        self, name: str, under: Sequence[Any], prefix: str, reverse: bool, longest: int | None, part: slice
    ) -> list[Row]:
        """Return a ``part`` of the rows that match ``under`` and ``prefix``."""
        if name in self._queried:  # the page probably reads this table in a loop
            await self.preload([name])
        self._queried.add(name)
        if (kept := self._kept.get(name)) is not None:
            return _matching(kept[::-1] if reverse else kept, under, prefix)[part]
        table = self._table(name)
        wanted, parameters = _is_under(table, under), list(under)
        if prefix:
            wanted += f" AND starts_with({_keys(table)[len(under)]}, ?)"
            parameters.append(prefix)
        clauses = f"WHERE {wanted} {_order(table, reverse)} LIMIT {part.stop - part.start} OFFSET {part.start}"
        return await self._select(table, longest, clauses, parameters)

    async def look_up(
        self, name: str, keys: Sequence[Sequence[Any]], reverse: bool, longest: int | None
    ) -> list[Row | None]:
        """Return the first row under each of ``keys``, which must all have the same number of parts."""
        if (kept := self._kept.get(name)) is not None:
            found = kept[::-1] if reverse else kept
        else:
            table = self._table(name)
            wanted = " OR ".join(_is_under(table, key) for key in keys)
            window = f"PARTITION BY {', '.join(_keys(table)[: len(keys[0])])} {_order(table, reverse)}"
            clauses = f"WHERE {wanted} QUALIFY row_number() OVER ({window}) = 1"
            found = await self._select(table, longest, clauses, [part for key in keys for part in key])
        return [next(iter(_matching(found, key)), None) for key in keys]

    async def preload(self, names: Sequence[str]) -> None:
        """Read those of the tables that are small into memory, with one query."""
        if not (tables := [self._table(name) for name in names if name not in self._kept]):
            return
        self._kept |= {table.name: None for table in tables}
        lists = ", ".join(
            f"(SELECT CASE WHEN count(*) <= {MOST_KEPT_ROWS} THEN coalesce(list(_row {_order(table, False)}), []) END "
            f"FROM (FROM {_quoted(table.name)} LIMIT {MOST_KEPT_ROWS + 1}) AS _row)"
            for table in tables
        )
        with suppress(TooLarge, Refused):  # few rows can still exceed the limits on a result or on memory
            for table, rows in zip(tables, (await self._sql(f"SELECT {lists}", ()))[0], strict=True):
                self._kept[table.name] = None if rows is None else [_row(table, row.values()) for row in rows]

    async def count(self, names: Sequence[str]) -> list[int]:
        counts = ", ".join(f"(SELECT count(*) FROM {_quoted(self._table(name).name)})" for name in names)
        return list((await self._sql(f"SELECT {counts}", ()))[0])

    async def _select(self, table: TableInfo, longest: int | None, clauses: str, parameters: list[Any]) -> list[Row]:
        columns = ", ".join(
            _quoted(name) + (f"[:{longest}]" if longest and kind in ("BLOB", "VARCHAR") else "")
            for name, kind in table.columns
        )
        found = await self._sql(f"SELECT {columns} FROM {_quoted(table.name)} {clauses}", parameters)
        return [_row(table, cells) for cells in found]

    def _table(self, name: str) -> TableInfo:
        if name not in self._tables:
            raise Refused("no-such-table", f"there is no table {name!r:.200}")
        return self._tables[name]


def _keys(table: TableInfo) -> list[str]:
    return [name for name, _ in table.columns if is_key(name)]


def _is_under(table: TableInfo, under: Sequence[Any]) -> str:
    return " AND ".join(f"{key} = ?" for key in _keys(table)[: len(under)]) or "true"


def _order(table: TableInfo, reverse: bool) -> str:
    return "ORDER BY " + ", ".join(f"{key} DESC" if reverse else key for key in _keys(table))


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _matching(rows: Sequence[Row], under: Sequence[Any], prefix: str = "") -> list[Row]:
    """Return the rows whose keys begin with the parts ``under``, and whose next part begins with ``prefix``."""
    wanted, size = _as_browsed(list(under)), len(under)
    return [
        row
        for row in rows
        if (cells := [*row.values()])[:size] == wanted and (not prefix or cells[size].startswith(prefix))
    ]


def _row(table: TableInfo, cells: Iterable[Any]) -> Row:
    return {
        name: _as_browsed(json.loads(cell) if kind == "JSON" and cell is not None else cell)
        for (name, kind), cell in zip(table.columns, cells, strict=True)
    }


def _as_browsed(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_as_browsed(item) for item in value]
    if isinstance(value, Mapping):
        if "_0" in value:  # SQL represents a tuple as a struct with the fields _0, _1, ...
            return [_as_browsed(item) for item in value.values()]
        return {name: _as_browsed(item) for name, item in value.items()}
    return value
