"""The console page for elections, which shows each leader and the candidates waiting behind it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from tauraft.console import Block, ConsolePage, Grid, Heading, Link, Search, Since, View, instant, person


async def show(view: View) -> Sequence[Block]:
    selection: dict[str, Any] = {"under": (view.name,)} if view.name else {"prefix": view.search}
    terms = await view.rows("tauraft_elections_terms", **selection)
    blocks: list[Block] = [
        *([] if view.name else [Search("Name begins with")]),
        Grid(
            ("election", "leader", "leading for", "token"),
            [
                (_link(term["key"]), person(term["owner"]), Since(instant(term["since_ns"])), term["token"])
                for term in terms
            ],
            more=terms.more,
            empty="This election has no leader." if view.name else "No election has a leader.",
        ),
    ]
    if delayed := await view.rows("tauraft_elections_cooling", **selection):
        blocks += [
            Heading("Without a leader until the last one's min_tenure has passed"),
            Grid(("election",), [(_link(one["key"]),) for one in delayed], more=delayed.more),
        ]
    if view.name:
        candidates = await view.rows("tauraft_elections_candidates", **selection)
        waiting = [(person(one["owner"]), one["priority"]) for one in candidates]
        blocks += [
            Heading("Candidates, in this order"),
            Grid(("candidate", "priority"), waiting, more=candidates.more, empty="There are no other candidates."),
        ]
    return blocks


def _link(name: str) -> Link:
    return Link(name, "elections", {"name": name})


PAGE: Final = ConsolePage("elections", "Elections", show)
