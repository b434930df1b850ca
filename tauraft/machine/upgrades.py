"""Carries a plugin's rows over from one version of its state machine to the next."""

from __future__ import annotations

from typing import Any, TypeAlias

from tauraft.fsm import FSM, Table
from tauraft.fsm.shapes import why_not_after

Conversions: TypeAlias = list[tuple[Table[Any, Any], Table[Any, Any]]]


def share_tables(new: FSM, old: FSM, level: int) -> Conversions:
    """Give ``new`` the tables of ``old`` whose types are unchanged, without copying their rows.

    Returns (old table, new table) for each table whose rows must be converted. Raises ``TypeError`` if ``new`` cannot
    read the rows of ``old``.
    """
    why_not = why_not_after(type(new), type(old))
    if why_not:
        raise TypeError(why_not)
    conversions = []
    for table, hints in new.table_hints.items():
        if table not in old.table_hints or table in new.drops:
            continue
        if hints == old.table_hints[table]:
            vars(new)[table] = getattr(old, table)
        else:
            conversions.append((getattr(old, table), getattr(new, table)))
    return conversions


def convert_rows(conversions: Conversions) -> None:
    """Copy each row into the new table, by encoding it with the old type and decoding it with the new one."""
    for before, after in conversions:
        for key, row in before.rows.items():
            after[after.key_codec.decode(before.key_codec.encode(key))] = after.row_codec.decode(
                before.row_codec.encode(row)
            )
