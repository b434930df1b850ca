"""Keeps parts of an open console page from visitors who have not signed in.

docs/guides/console.md lists what those visitors may see. Ids and reasons are private, because applications build them from
their data. Fencing tokens are left out too, because commands accept them.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from tauraft.console import Grid, View

PRIVATE: Final = ("member", "reason", "token")


def visible_grid(view: View, grid: Grid) -> Grid:
    """Return ``grid``, without its private columns unless the visitor has signed in."""
    if view.has_signed_in:
        return grid
    kept = [place for place, column in enumerate(grid.columns) if column not in PRIVATE]
    rows = [[row[place] for place in kept] for row in grid.rows]
    return replace(grid, columns=[grid.columns[place] for place in kept], rows=rows)
