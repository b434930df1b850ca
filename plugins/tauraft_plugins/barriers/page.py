"""The console page for barriers, gates and latches, which shows how many parties are still missing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console import Badge, Block, ConsolePage, Grid, Heading, Search, View

_KINDS: Final = (
    ("Latches", "tauraft_latches_latches", ("left", "count")),
    ("Cyclic barriers", "tauraft_cyclic_barriers_barriers", ("arrived", "parties", "generation", "is_broken")),
    ("Double barriers", "tauraft_double_barriers_barriers", ("arrived", "inside", "leaving", "parties", "is_broken")),
    ("Open gates", "tauraft_gates_open", ()),
)


async def show(view: View) -> Sequence[Block]:
    await view.preload(*(table for _, table, _ in _KINDS))
    found: list[Block] = []
    for title, table, columns in _KINDS:
        rows = await view.rows(table, prefix=view.search)
        if rows:
            names = [column.removeprefix("is_") for column in columns]
            cells = [(row["key"], *(_cell(column, row[column]) for column in columns)) for row in rows]
            found += [Heading(title), Grid(("name", *names), cells, more=rows.more)]
    return [
        Search("Name begins with"),
        *(found or [Grid((), (), empty="There are no barriers, latches or open gates.")]),
    ]


def _cell(column: str, value: int) -> int | Badge | str:
    if column == "is_broken":
        return Badge("broken", "bad") if value else ""
    return value


PAGE: Final = ConsolePage("barriers", "Barriers", show)
