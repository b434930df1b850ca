"""The console page for elections, which shows each leader and the candidates waiting behind it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console import Block, ConsolePage, Grid, Heading, Link, Search, Since, View, instant, person


async def show(view: View) -> Sequence[Block]:
    terms = await view.rows("tauraft_elections_terms", prefix=view.name or view.search)
    blocks: list[Block] = [
        Search("Name begins with"),
        Grid(
            ("election", "leader", "leading for", "token"),
            [
                (
                    Link(term["key"], "elections", {"name": term["key"]}),
                    person(term["owner"]),
                    Since(instant(term["since_ns"])),
                    term["token"],
                )
                for term in terms
                if view.name in ("", term["key"])
            ],
            more=None if view.name else terms.more,
            empty="No election has a leader.",
        ),
    ]
    cooling = await view.rows("tauraft_elections_cooling", prefix=view.name or view.search, from_start=True)
    if delayed := [one["key"] for one in cooling if view.name in ("", one["key"])]:
        links = [(Link(name, "elections", {"name": name}),) for name in delayed]
        blocks += [Heading("Without a leader until the last one's min_tenure has passed"), Grid(("election",), links)]
    if view.name:
        candidates = await view.rows("tauraft_elections_candidates", under=(view.name,), from_start=True)
        waiting = [(person(one["owner"]), one["priority"]) for one in candidates]
        blocks += [
            Heading("Candidates, in this order"),
            Grid(("candidate", "priority"), waiting, empty="There are no other candidates."),
        ]
    return blocks


PAGE: Final = ConsolePage("elections", "Elections", show)
