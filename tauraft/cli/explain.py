"""`tauraft explain`: a group that plugins fill with commands named ``"explain THING"``."""

import click

from tauraft.cli.groups import EXPLAIN, LazyGroup


@click.group(cls=LazyGroup, built_in={}, prefix=f"{EXPLAIN} ")
def explain() -> None:
    """Show why something is in its current state, and what will change it."""
