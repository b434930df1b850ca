"""The part of the console's overview that shows the size of the state, its quota, and the largest tables."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from tauraft.console.blocks import Block, Cell, Facts, FoldedGrid, Grid, Heading, Link
from tauraft.types import Quota, TableUsage

MOST_TABLES: Final = 10
_COLUMNS: Final = ("plugin", "largest tables", "rows", "size, KiB")


def quota_blocks(quota: Quota, own_plugins: Collection[str], links: Mapping[str, Link]) -> Sequence[Block]:
    """Describe the quota. ``links`` has the link of each state machine whose tables can be browsed."""
    limit = "none"
    if quota.quota_bytes is not None:
        automatic = ", automatic" if quota.is_automatic else ""
        limit = f"{_in_mib(quota.quota_bytes)}{automatic}, {100 * quota.used_bytes // quota.quota_bytes} % used"
    own = [one for one in quota.tables if one.fsm in own_plugins]
    internal = [one for one in quota.tables if one.fsm not in own_plugins]
    internal_size = _in_mib(sum(one.size_bytes for one in internal))
    return [
        Heading("Size of the state"),
        Facts([("used", _in_mib(quota.used_bytes)), ("quota", limit)]),
        *([Grid(_COLUMNS, _rows(own, links))] if own else []),
        FoldedGrid(_COLUMNS, _rows(internal, links), title=f"Tables of the bundled state machines ({internal_size})"),
    ]


def _rows(tables: Sequence[TableUsage], links: Mapping[str, Link]) -> list[Sequence[Cell]]:
    return [
        (links.get(one.fsm, one.fsm), one.table, one.rows, -(-one.size_bytes // 1024)) for one in tables[:MOST_TABLES]
    ]


def _in_mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.1f} MiB"
