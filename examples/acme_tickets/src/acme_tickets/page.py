"""The plugin's page in the console."""

from acme_tickets.messages import FSM_NAME
from tauraft.console import Block, ConsolePage, Grid, Search, View


async def list_shows(view: View) -> list[Block]:
    shows = await view.rows("acme_tickets_shows", prefix=view.search)
    rows = [(show["key"], f"{show['price']:.2f}", show["free"]) for show in shows]
    return [Search("Name begins with"), Grid(("show", "price", "free seats"), rows, more=shows.more)]


PAGE = ConsolePage(FSM_NAME, "Box office", list_shows)
