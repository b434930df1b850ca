"""The console page for barriers, gates and latches, which shows how many parties are still missing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console import Badge, Block, ConsolePage, Grid, Heading, Note, Search, View


async def show(view: View) -> Sequence[Block]:
    found: list[Block] = []
    for title, table, columns in (
        ("Latches", "tauraft_latches_latches", ("left", "count")),
        ("Cyclic barriers", "tauraft_cyclic_barriers_barriers", ("arrived", "parties", "generation", "is_broken")),
        (
            "Double barriers",
            "tauraft_double_barriers_barriers",
            ("arrived", "inside", "leaving", "parties", "is_broken"),
        ),
        ("Open gates", "tauraft_gates_open", ()),
    ):
        rows = await view.rows(table, prefix=view.search, from_start=True)
        if rows:
            names = [column.removeprefix("is_") for column in columns]
            cells = [(row["key"], *(_cell(column, row[column]) for column in columns)) for row in rows]
            found += [Heading(title), Grid(("name", *names), cells)]
    return [Search("Name begins with"), *(found or [Note("There are no barriers, latches or open gates.")])]


def _cell(column: str, value: int) -> int | Badge | str:
    if column == "is_broken":
        return Badge("broken", "bad") if value else ""
    return value


PAGE: Final = ConsolePage("barriers", "Barriers", show)
