"""`tauraft counter add|get`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tauraft.cli import Output, pass_client

if TYPE_CHECKING:
    from tauraft import Client


@click.group()
def counter() -> None:
    """Add to a counter, or read it."""


# So that a negative number is not taken for an option.
@counter.command(context_settings={"ignore_unknown_options": True})
@click.argument("name")
@click.argument("by", type=int, default=1)
@pass_client
def add(client: Client, name: str, by: int) -> Output:
    """Add BY (1 by default, may be negative) to NAME, and print the sum."""
    value = client.counter(name).add(by)
    return {"name": name, "value": value}, str(value)


@counter.command()
@click.argument("name")
@pass_client
def get(client: Client, name: str) -> Output:
    """Print NAME; 0 when nobody has added to it."""
    value = client.counter(name).get()
    return {"name": name, "value": value}, str(value)
