"""Runs chaos seeds and prints one line for each: ``python -m tests.simulator.chaos SEED [--count N]``.

Without ``--go-on``, the command stops at the first failing seed and prints its traceback.
"""

from __future__ import annotations

import sys

import click

from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.runs import HAZARDS, play


@click.command()
@click.argument("seed", type=int)
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="How many, from SEED on.")
@click.option("--rounds", type=click.IntRange(1), default=4, show_default=True, help="How many faults a run has.")
@click.option("--only", multiple=True, metavar="FAULT", help="Of the faults only this one; may be given several times.")
@click.option(
    "--hazard",
    multiple=True,
    type=click.Choice([*HAZARDS, "none"]),
    help="What some clients do; else the seed chooses.",
)
@click.option("--go-on", is_flag=True, help="After a failure too: say in a line what it was.")
def main(seed: int, count: int, rounds: int, only: tuple[str, ...], hazard: tuple[str, ...], go_on: bool) -> None:
    hazards = [name for name in hazard if name != "none"] if hazard else None
    failures = 0
    for number in range(seed, seed + count):
        try:
            outcome = play(number, rounds=rounds, only=only, hazards=hazards)
        except SeedFailed as failed:
            if not go_on:
                raise
            failures += 1
            click.echo(f"FAILED {failed}")
        else:
            click.echo(
                f"seed {number}: {outcome.acknowledged} acknowledged, {outcome.counted} counted under {outcome.holds} holds; "
                f"{', '.join(outcome.faults)}; trace {outcome.trace}"
            )
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
