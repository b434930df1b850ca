"""The console page that semaphores and read-write locks share: a list of the current holders."""

from __future__ import annotations

from collections.abc import Sequence

from tauraft.console import Block, ConsolePage, Grid, Search, Since, View, instant, person


def holders_page(name: str, title: str, table: str) -> ConsolePage:
    async def show(view: View) -> Sequence[Block]:
        holds = await view.rows(table, prefix=view.search)
        rows = [
            (hold["key_0"], person(hold["asked"]["owner"]), Since(instant(hold["since_ns"])), hold["key_1"])
            for hold in holds
        ]
        return [
            Search("Name begins with"),
            Grid(("name", "holder", "held for", "token"), rows, more=holds.more, empty="Nothing is held."),
        ]

    return ConsolePage(name, title, show)
