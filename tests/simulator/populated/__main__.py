"""Plays seeds of the populated application: ``python -m tests.simulator.populated SEED [EVENT]... [--count N]``."""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext

import click

from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.populated.events import EVENTS
from tests.simulator.populated.processes import Sizes
from tests.simulator.populated.runs import Passed, events_of, play


@click.command(epilog=f"Without events, the seed chooses among these: {', '.join(EVENTS)}.")
@click.argument("seed", type=int)
@click.argument("events", nargs=-1, type=click.Choice(list(EVENTS)), metavar="[EVENT]...")
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="How many seeds, from SEED on.")
@click.option("--scale", type=click.FloatRange(0.01, 10), default=1.0, show_default=True, help="Multiplies the counts.")
@click.option("--workers", type=click.IntRange(6), default=24, show_default=True, help="The number of workers.")
@click.option("--log", is_flag=True, help="Show the warnings and errors that the processes log.")
def main(seed: int, events: tuple[str, ...], count: int, scale: float, workers: int, log: bool) -> None:
    check_simulated_replicas()
    failures = 0
    for one in range(seed, seed + count):
        cpu_s = time.process_time()
        try:
            with nullcontext() if log else quickly():
                play(one, events or events_of(one), Sizes(scale, workers), _show)
        except SeedFailed as failed:
            if count == 1:
                raise
            failures += 1
            click.echo(f"FAILED {failed}")
        else:
            click.echo(f"seed {one} passed in {time.process_time() - cpu_s:.0f} s of CPU time")
    sys.exit(failures > 0)


def _show(passed: Passed) -> None:
    counts = ", ".join(f"{count} {name}" for name, count in sorted(passed.counts.items()))
    times = f"{passed.simulated_s:.0f} s, {passed.cpu_s:.0f} s of CPU time, calls up to {passed.longest_call_s:.1f} s"
    click.echo(f"  {passed.event}: {times}; {counts}")


if __name__ == "__main__":
    main()
