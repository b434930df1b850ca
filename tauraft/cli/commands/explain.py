"""`tauraft explain`: a command group to which plugins add subcommands, by naming them ``"explain THING"``."""

import click

from tauraft.cli.groups import EXPLAIN, LazyGroup


@click.group(cls=LazyGroup, built_in={}, prefix=f"{EXPLAIN} ")
def explain() -> None:
    """Show why something is in its current state, and what will change it."""
