"""The console page for the key-value store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.console import Block, ConsolePage, Facts, Grid, Later, Link, Note, Search, View, cut

LONGEST_EARLIER: Final = 4_000  # all the earlier values of a key must fit into one SQL result


async def show(view: View) -> Sequence[Block]:
    if view.name:
        return await (_history(view) if view.part == "history" else _one(view))
    rows = await view.rows("tauraft_kv_kv", prefix=view.search)
    return [
        Search("Key begins with"),
        Grid(
            ("key", "value", "revision"),
            [(Link(row["key"], "kv", {"name": row["key"]}), row["value"], row["revision"]) for row in rows],
            more=rows.more,
            empty="There are no such keys.",
        ),
    ]


async def _one(view: View) -> Sequence[Block]:
    row = await view.row("tauraft_kv_kv", view.name)
    found: Block = Note("There is no such key.")
    if row is not None:
        lasts = (
            "forever" if row["expires_ns"] is None and row["lease"] is None else "until it expires, or its lease ends"
        )
        found = Facts(
            [
                ("value", row["value"]),
                ("bytes", len(row["value"])),
                ("revision", row["revision"]),
                ("written", f"{row['version']} times"),
                ("lasts", lasts),
            ]
        )
    return [found, Later("Earlier values", "history")]


async def _history(view: View) -> Sequence[Block]:
    # The history stores bytes as escaped text, or in base64 if they are large.
    held = "(value ->> 'value')"
    stored = rf"CASE WHEN starts_with({held}, '\b64:') THEN from_base64(substr({held}, 6)) ELSE {held}::BLOB END"
    changes, note = await view.history("tauraft_kv_kv", f"({stored})[:{LONGEST_EARLIER + 1}]", view.name)
    rows = [(*when, "deleted" if value is None else cut(value, LONGEST_EARLIER)) for *when, value in changes]
    return [note, Grid(("revision", "at", "command", "sender", "value"), rows)]


PAGE: Final = ConsolePage("kv", "Keys", show)
