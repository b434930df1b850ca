"""The console page for groups, which shows their members and the worker that holds each partition."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console import Block, ConsolePage, Grid, Heading, Search, Since, View, instant, person


async def show(view: View) -> Sequence[Block]:
    members = await view.rows("tauraft_groups_members", prefix=view.search)
    partitions = await view.rows("tauraft_partitions_assigned", prefix=view.search)
    blocks: list[Block] = [
        Search("Name begins with"),
        Grid(
            ("group", "member", "process", "member for"),
            [(one["key_0"], one["key_1"], person(one["owner"]), Since(instant(one["since_ns"]))) for one in members],
            more=members.more,
            empty="No group has members.",
        ),
    ]
    if partitions:
        rows = [(one["key_0"], one["key_1"], one["holder"], one["target"], one["token"]) for one in partitions]
        blocks += [
            Heading("Partitions"),
            Grid(("group", "partition", "held by worker", "target worker", "token"), rows, more=partitions.more),
        ]
    return blocks


PAGE: Final = ConsolePage("groups", "Groups", show)
