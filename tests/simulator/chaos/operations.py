"""Seeded runs in which operators work on a cluster while faults strike it.

    python -m tests.simulator.chaos.operations SEED [--count N] [--verbose]

The seed chooses the size of the cluster, the faults (``hosts``), and the tasks of one or two operators
(``scripted_operator``). ``checkers.quorum`` judges the operators. The command ends with the totals of what they did, so
that a run in which the product refuses everything does not pass unnoticed.
"""

from __future__ import annotations

import logging
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from random import Random
from typing import Final, TypeAlias

import click
import trio

from tauraft.errors import TauraftError
from tauraft.facade.doctor.quorum import GONE_AFTER_S
from tauraft.simulator.world import SeedFailed, World, run_world
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.chaos.hosts import Outages, Site
from tests.simulator.chaos.scale import scaled_down
from tests.simulator.chaos.scripted_operator import Lapse, Operator
from tests.simulator.chaos.tally import Tally

PEACE_S: Final = 60.0  # how soon after the last fault the cluster must work again
BALLAST_BYTES: Final = 150_000  # a far member needs about ten seconds for a snapshot of this size

Script: TypeAlias = Callable[[Site], Awaitable[None]]


def play(seed: int, lapses: Collection[Lapse] = ()) -> Site:
    """Play one seed, and return its site with the counts and the log. Raises ``SeedFailed``."""
    draw = Random(f"operations of {seed}")
    voters, operators = draw.choice((3, 3, 3, 5)), draw.choice((1, 1, 2))
    is_far, is_idle = draw.random() < 0.25, draw.random() < 0.2
    watch_s = GONE_AFTER_S + 10 if draw.random() < 0.12 else 0
    tasks = 1 if watch_s or operators == 2 else 2

    async def script(site: Site) -> None:
        world = site.world
        if is_far:
            await _add_ballast(world)
        outages, writer = Outages(site, Random(draw.getrandbits(64))), _Writer(world)
        async with trio.open_nursery() as faults:
            faults.start_soon(outages.run, bool(watch_s))
            if not is_idle:
                faults.start_soon(writer.run)
            async with trio.open_nursery() as staff:
                for number in range(operators):
                    random = Random(draw.getrandbits(64))
                    staff.start_soon(employ, site, number, random, lapses, lambda one: one.work(tasks, watch_s))
            # The verdict on the last step needs the faults to stay as they are.
            await world.wait_until(lambda: not site.checker.is_watching, PEACE_S)
            outages.make_peace()
            writer.scope.cancel()
        await writer.check()

    try:
        with scaled_down(draw, has_far_member=is_far):
            return run_site(seed, script, voters, is_far=is_far)
    except SeedFailed as failed:
        failed.add_note(f"the same run: python -m tests.simulator.chaos.operations {seed}")
        raise


def run_site(seed: int, script: Script, voters: int = 3, *, is_far: bool = False) -> Site:
    """Start a cluster under the checkers, and run ``script``. A failure carries the run's log as a note."""
    sites: list[Site] = []

    async def story(world: World) -> None:
        site = Site(world)
        sites.append(site)
        world.plugins, world.nodes[0].is_far = (Tally,), is_far
        world.snapshot_commands = 20 if is_far else 200
        world.may_stop = lambda node, error: site.has_fault(node.peer_id, "full disk")
        world.calm_links()
        world.start_all()
        await world.wait_until(lambda: all(node.replica and node.replica.health.own().is_ready for node in world.nodes))
        async with trio.open_nursery() as tasks:
            tasks.start_soon(site.observe)
            await script(site)
            await world.wait_until(lambda: not site.checker.is_watching, PEACE_S)
            tasks.cancel_scope.cancel()
        world.observe()

    check_simulated_replicas()
    try:
        run_world(seed, story, replicas=voters)
    except SeedFailed as failed:
        failed.add_note("\n".join(line for site in sites for line in site.log))
        raise
    return sites[0]


async def employ(
    site: Site, number: int, random: Random, lapses: Collection[Lapse], work: Callable[[Operator], Awaitable[object]]
) -> None:
    async with site.world.network.transport(f"operator-{number}") as transport:
        await work(Operator(site, transport, random, lapses))


async def _add_ballast(world: World) -> None:
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("ballast", world.random.randbytes(BALLAST_BYTES)))


class _Writer:
    """A client that writes numbered keys, to keep the cluster busy and to show that no step loses a write."""

    def __init__(self, world: World) -> None:
        self.scope = trio.CancelScope()
        self._world, self._last_acknowledged = world, 0

    async def run(self) -> None:
        number = 0
        with self.scope:
            while True:
                async with self._world.client(has_choice=True) as client:
                    await client.opened()
                    while not client.is_lost:
                        number += 1
                        with suppress(TauraftError):
                            await client.submit(Put(f"key-{number}", b""), timeout_s=3)
                            self._last_acknowledged = number
                        await trio.sleep(0.4)

    async def check(self) -> None:
        """Check that the cluster accepts writes, and still has the last acknowledged one."""
        with trio.move_on_after(PEACE_S):
            async with self._world.client(has_choice=True) as client:
                await client.opened()
                await client.submit(Put("last", b""), timeout_s=PEACE_S)
                if self._last_acknowledged and await client.query(Get(f"key-{self._last_acknowledged}")) is None:
                    raise AssertionError(f"the acknowledged write {self._last_acknowledged} is lost")
                return
        raise AssertionError(f"the cluster accepts no write {PEACE_S:g} s after the last fault")


@click.command()
@click.argument("seed", type=int)
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="How many seeds, from SEED on.")
@click.option("--verbose", is_flag=True, help="Print each run's steps and faults, and the traceback of a failure.")
def main(seed: int, count: int, verbose: bool) -> None:
    logging.getLogger("tauraft").addHandler(logging.NullHandler())
    totals, failures = Counter[str](), 0
    for number in range(seed, seed + count):
        try:
            site = play(number)
        except SeedFailed as failed:
            if verbose:
                raise
            failures += 1
            click.echo(f"FAILED {failed}")
        else:
            totals += site.counts
            click.echo("\n".join(site.log) if verbose else f"seed {number}: passed")
    click.echo(f"{count - failures} of {count} seeds passed. They contained:")
    for event, times in sorted(totals.items()):
        click.echo(f"{times:7} {event}")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
