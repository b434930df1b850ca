"""Creates, writes and reads tables outside a state machine."""

from __future__ import annotations

from typing import Any

from tauraft.fsm.tables import Table, TableSet


def make(key_hint: Any = str, row_hint: Any = int) -> tuple[TableSet, Table[Any, Any]]:
    tables = TableSet()
    table: Table[Any, Any] = Table("acme", "rows", key_hint, row_hint)
    tables.add(table)
    tables.writer = "acme"
    return tables, table


def write(tables: TableSet, table: Table[Any, Any], rows: dict[Any, Any]) -> None:
    tables.begin()
    table.update(rows)
    tables.commit()


def all_rows(view: Any, size: int) -> list[tuple[str, Any, Any]]:
    return [row for rows in view.rows(size) for row in rows]
