"""The plugin's command for the `tauraft` command line."""

import click

from acme_tickets import BoxOffice
from tauraft import Client
from tauraft.cli import Output, format_table, pass_client


@click.command()
@pass_client
def shows(client: Client) -> Output:
    """List the shows that are on sale."""
    found = BoxOffice(client).shows()
    rows = [(name, show.price, show.free) for name, show in found.items()]
    return {"shows": found}, format_table(("show", "price", "free seats"), rows)
