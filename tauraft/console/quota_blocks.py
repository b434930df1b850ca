"""The part of the console's overview that shows the size of the state, its quota, and the largest tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console.blocks import Block, Facts, Grid, Heading, Link
from tauraft.types import Quota

MOST_TABLES: Final = 10


def quota_blocks(quota: Quota) -> Sequence[Block]:
    limit = "none"
    if quota.quota_bytes is not None:
        automatic = ", automatic" if quota.is_automatic else ""
        limit = f"{_in_mib(quota.quota_bytes)}{automatic}, {100 * quota.used_bytes // quota.quota_bytes} % used"
    return [
        Heading("Size of the state"),
        Facts([("used", _in_mib(quota.used_bytes)), ("quota", limit)]),
        Grid(
            ("plugin", "largest tables", "rows", "size, KiB"),
            [
                (Link(one.fsm, "tables", {"name": one.fsm}), one.table, one.rows, -(-one.size_bytes // 1024))
                for one in quota.tables[:MOST_TABLES]
            ],
        ),
    ]


def _in_mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.1f} MiB"
