"""The commands ``tauraft counter add`` and ``tauraft counter get``."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tauraft.cli import Output, Target, pass_client, pass_target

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
@pass_target
def get(target: Target, name: str) -> None:
    """Print the value of the counter NAME, which is 0 if it was never changed."""
    from tauraft.fsm.checks import check_name
    from tauraft_primitives.counters.messages import Count

    with target.reader() as reader:
        value = reader.query(Count(check_name(name)))
    target.show({"name": name, "value": value}, str(value))
