"""Finds the tables that this code for a plugin lacks, and decides what an upgrade does with them (SAFETY 116).

Members may have different code for the active version, so the switch to the next version must not depend on which of
them declare a table. It deletes such a table only if ``drops=`` names it. The trial, which is never replayed, also
refuses a version that would leave rows behind.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from tauraft.fsm import FSM, Table
from tauraft.fsm.packing import unpack_bytes


def lacking_tables(fsm: FSM, schema: bytes) -> list[str]:
    """Return the full names of the tables that the plugin's stored ``schema`` has, and that ``fsm`` does not declare.

    They are created even without rows, so that a watch can wait for the first.
    """
    return [f"{fsm.fsm_name}/{name}" for name in _names_in(schema) if name not in fsm.table_hints]


def renamed_table(
    name: str, stored: bytes, release: bytes, tables: Iterable[Table[Any, Any]]
) -> tuple[str, str] | None:
    """Return a table with rows that the plugin's ``release`` lacks, and a table that it adds, if there are both.

    Their types are not compared, because the same edit may rename a table and change its rows in any way.
    """
    before = _names_in(stored)
    added = [new for new in _names_in(release) if new not in before]
    lacking = [_name_of(table) for table in tables if not table.is_declared and table.owner == name and table.rows]
    return next(((old, new) for old in lacking if old in before for new in added), None)


def kept_by(new: FSM | type[FSM], tables: Iterable[Table[Any, Any]]) -> list[Table[Any, Any]]:
    """Return the plugin's undeclared tables that have rows, and that the version ``new`` does not drop."""
    return [
        table
        for table in tables
        if not table.is_declared and table.owner == new.fsm_name and table.rows and _name_of(table) not in new.drops
    ]


def why_rows_are_in_the_way(new: FSM | type[FSM], tables: Iterable[Table[Any, Any]], *, is_trial: bool) -> str:
    """Return why undeclared rows keep ``new`` from becoming the active version, or an empty string."""
    for name in sorted(map(_name_of, kept_by(new, tables))):
        if is_trial or name in new.table_hints:
            return (
                f"the table {name} has rows, but the active version does not declare it; declare the table in that "
                f"version again, or discard its rows with drops=({name!r},)"
            )
    return ""


def table_warnings(fsms: Iterable[FSM], tables: Iterable[Table[Any, Any]]) -> Iterator[str]:
    """Yield a warning for each table with rows that this process cannot read."""
    versions = {fsm.fsm_name: fsm.version for fsm in fsms}
    for table in tables:
        if not table.is_declared and table.rows:
            name, count = _name_of(table), len(table)
            yield (
                f"this member's code for {table.owner} lacks the table {name}, and keeps its {count:,} "
                f"row{'s' * (count != 1)} unread. If the table is new, deploy its code here. If it was removed for good, "
                f"delete the rows with drops=({name!r},) in a new version {versions[table.owner] + 1} of the plugin"
            )


def _names_in(schema: bytes) -> list[str]:
    return [part.removeprefix("table ") for part in unpack_bytes(schema) if part.startswith("table ")]


def _name_of(table: Table[Any, Any]) -> str:
    return table.name.rpartition("/")[2]
