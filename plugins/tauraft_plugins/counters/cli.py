"""The commands ``tauraft counter add`` and ``tauraft counter get``."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tauraft.cli import Output, pass_client

if TYPE_CHECKING:
    from tauraft import Client


@click.group()
def counter() -> None:
    """Add to a counter, or read it."""


# Unknown options are ignored so that a negative number is not parsed as an option.
@counter.command(context_settings={"ignore_unknown_options": True})
@click.argument("name")
@click.argument("by", type=int, default=1)
@pass_client
def add(client: Client, name: str, by: int) -> Output:
    """Add BY to the counter NAME, and print the new value. BY is 1 by default, and may be negative."""
    value = client.counter(name).add(by)
    return {"name": name, "value": value}, str(value)


@counter.command()
@click.argument("name")
@pass_client
def get(client: Client, name: str) -> Output:
    """Print the value of the counter NAME, which is 0 if it was never changed."""
    value = client.counter(name).get()
    return {"name": name, "value": value}, str(value)
