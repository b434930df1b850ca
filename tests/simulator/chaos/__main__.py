"""Runs chaos seeds: ``python -m tests.simulator.chaos SEED [OPTIONS]``. ``--help`` lists the kinds of run.

It prints one line for each seed, and then a table of how often the seeds reached each mechanism. Without ``--go-on``,
it stops at the first failing seed and prints its traceback.
"""

from __future__ import annotations

import sys
from typing import Any

import click

from tests.simulator.chaos.batches import play_all
from tests.simulator.chaos.dense.runs import SUBJECTS
from tests.simulator.chaos.editing.releases import EDITS
from tests.simulator.chaos.forced.catalog import FORCED_PLANS
from tests.simulator.chaos.mechanisms import NAMES
from tests.simulator.chaos.outages.runs import EVENTS
from tests.simulator.chaos.past.runs import EVENTS as HISTORY_EVENTS
from tests.simulator.chaos.plans import HAZARDS
from tests.simulator.chaos.reach import table
from tests.simulator.chaos.runs import ROUNDS, Outcome
from tests.simulator.chaos.scripts.runs import EVENTS as SCRIPT_EVENTS


@click.command()
@click.argument("seed", type=int)
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="How many, from SEED on.")
@click.option("--stride", type=click.IntRange(1), default=1, show_default=True, help="The distance between seeds.")
@click.option(
    "--rounds", type=click.IntRange(1), default=ROUNDS, show_default=True, help="The rounds of faults in a run."
)
@click.option("--only", multiple=True, metavar="FAULT", help="Of the faults only this one; may be given several times.")
@click.option(
    "--hazard",
    multiple=True,
    type=click.Choice([*HAZARDS, "none"]),
    help="What some clients do; else the seed chooses.",
)
@click.option("--plan", type=click.Choice(list(FORCED_PLANS)), help="Play this forced plan instead of random faults.")
@click.option("--dense", type=click.Choice(list(SUBJECTS)), help="Play a dense run of this part of the public API.")
@click.option("--edits", is_flag=True, help="Deploy random edits of a plugin. --only then names the kinds of edit.")
@click.option("--outages", is_flag=True, help="Play long outages and clock steps. --only then names the events.")
@click.option("--history", is_flag=True, help="Check SQL over the past on every member. --only then names the events.")
@click.option("--scripts", is_flag=True, help="Play scripts that start and exit. --only then names the events.")
@click.option("--go-on", is_flag=True, help="After a failure too: say in a line what it was.")
@click.option("--jobs", type=click.IntRange(1), default=1, show_default=True, help="How many processes play the seeds.")
@click.option("--log", is_flag=True, help="Show what the nodes log.")
def main(
    seed: int,
    count: int,
    stride: int,
    rounds: int,
    only: tuple[str, ...],
    hazard: tuple[str, ...],
    plan: str | None,
    dense: str | None,
    edits: bool,
    outages: bool,
    history: bool,
    scripts: bool,
    go_on: bool,
    jobs: int,
    log: bool,
) -> None:
    if plan and (only or hazard or rounds != ROUNDS):
        raise click.UsageError("--plan has its own faults, so it cannot be combined with --only, --hazard or --rounds")
    if dense and (only or hazard or plan):
        raise click.UsageError("--dense cannot be combined with --only, --hazard or --plan")
    if edits and (hazard or plan or dense):
        raise click.UsageError("--edits cannot be combined with --hazard, --plan or --dense")
    if edits and not set(only) <= set(EDITS):
        raise click.UsageError(f"with --edits, --only must be one of {', '.join(EDITS)}")
    if outages and (hazard or plan or dense or edits):
        raise click.UsageError("--outages cannot be combined with --hazard, --plan, --dense or --edits")
    if outages and not set(only) <= set(EVENTS):
        raise click.UsageError(f"with --outages, --only must be one of {', '.join(EVENTS)}")
    if history and (hazard or plan or dense or edits or outages):
        raise click.UsageError("--history cannot be combined with --hazard, --plan, --dense, --edits or --outages")
    if history and not set(only) <= set(HISTORY_EVENTS):
        raise click.UsageError(f"with --history, --only must be one of {', '.join(HISTORY_EVENTS)}")
    if scripts and (hazard or plan or dense or edits or outages or history):
        raise click.UsageError(
            "--scripts cannot be combined with --hazard, --plan, --dense, --edits, --outages or --history"
        )
    if scripts and not set(only) <= set(SCRIPT_EVENTS):
        raise click.UsageError(f"with --scripts, --only must be one of {', '.join(SCRIPT_EVENTS)}")
    hazards = [name for name in hazard if name != "none"] if hazard else None
    options: dict[str, Any] = {"subject": dense} if dense else {"only": only, "hazards": hazards, "plan_name": plan}
    if edits:
        options = {"edits": only or EDITS}
    if outages:
        options = {"events": only or EVENTS}
    if history:
        options = {"history_events": only or HISTORY_EVENTS}
    if scripts:
        options = {"script_events": only or SCRIPT_EVENTS}
    passed: list[Outcome] = []
    cpu_s = 0.0
    seeds = range(seed, seed + count * stride, stride)
    for played in play_all(seeds, jobs, logs=log, rounds=rounds, **options):
        cpu_s += played.cpu_s
        if (outcome := played.outcome) is None:
            click.echo(f"FAILED {played.failure}" if go_on else played.traceback)
            if not go_on:
                sys.exit(1)
            continue
        passed.append(outcome)
        click.echo(
            f"seed {played.seed}: {played.cpu_s:.1f} s, {outcome.acknowledged} acknowledged, {outcome.holds} holds; "
            f"{', '.join(outcome.faults)}; trace {outcome.trace}"
        )
    reached = sorted({name for outcome in passed for name in outcome.reached})
    names = reached if dense or edits or outages or history or scripts else NAMES
    click.echo(f"\n{table(names, [outcome.reached for outcome in passed])}\n")
    click.echo(f"{len(passed)} of {count} seeds passed, in {cpu_s / count:.2f} s of CPU time each")
    sys.exit(len(passed) < count)


if __name__ == "__main__":
    main()
