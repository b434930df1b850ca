"""The console page for groups, which shows their members and the worker that holds each partition."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console import Block, ConsolePage, Grid, Heading, Note, Search, Since, View, instant, person
from tauraft_plugins.private_cells import visible_grid


async def show(view: View) -> Sequence[Block]:
    # A cursor contains a member's id, so only visitors who have signed in get more than the first page.
    members = await view.rows("tauraft_groups_members", prefix=view.search, from_start=not view.has_signed_in)
    partitions = await view.rows("tauraft_partitions_assigned", prefix=view.search, from_start=True)
    blocks: list[Block] = [
        Search("Name begins with"),
        visible_grid(
            view,
            Grid(
                ("group", "member", "process", "member for"),
                [
                    (one["key_0"], one["key_1"], person(one["owner"]), Since(instant(one["since_ns"])))
                    for one in members
                ],
                more=members.more if view.has_signed_in else None,
                empty="No group has members.",
            ),
        ),
    ]
    if members.more and not view.has_signed_in:
        blocks.append(Note("Sign in to see the other members."))
    if partitions:
        rows = [(one["key_0"], one["key_1"], one["holder"], one["target"], one["token"]) for one in partitions]
        blocks += [
            Heading("Partitions"),
            visible_grid(view, Grid(("group", "partition", "held by worker", "target worker", "token"), rows)),
        ]
    return blocks


PAGE: Final = ConsolePage("groups", "Groups", show, is_open=True)
