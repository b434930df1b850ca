"""The building blocks for a plugin's pages in the console, which `tauraft up --http` serves.

Every state machine gets a page that shows its tables. For a better one, a plugin provides a function that takes a ``View``
and returns blocks:

    from tauraft import hookimpl
    from tauraft.console import Block, ConsolePage, Grid, View

    async def show(view: View) -> list[Block]:
        counts = await view.rows("acme_counter_counts", prefix=view.search)
        return [Grid(("counter", "value"), [(row["key"], row["value"]) for row in counts], more=counts.more)]

    @hookimpl
    def tauraft_console_pages() -> list[ConsolePage]:
        return [ConsolePage("acme.counter", "Counters", show)]

A page reads tables through the ``View``, so the same function can also show the past. The console renders the blocks as
HTML, escapes all text, and refreshes the page when the state changes. docs/internals/console.md describes the design.
"""

from tauraft.console.blocks import (
    Badge,
    Block,
    Cell,
    Facts,
    Field,
    Form,
    Grid,
    Heading,
    Later,
    Link,
    Note,
    Plot,
    Search,
    Since,
    Span,
    Timeline,
)
from tauraft.console.page import Change, ConsolePage, Listing, Reach, View, cut, person
from tauraft.types import instant

__all__ = [
    "Badge", "Block", "Cell", "Change", "ConsolePage", "Facts", "Field", "Form", "Grid", "Heading", "Later", "Link", "Listing", "Note", "Plot",
    "Reach", "Search", "Since", "Span", "Timeline", "View", "cut", "instant", "person",
]  # fmt: skip
