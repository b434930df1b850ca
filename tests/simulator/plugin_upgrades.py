"""Provides two versions of a plugin, and the steps of upgrading it in a simulated cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies
from tauraft.simulator.world import SimulatedNode, World

NAME = "acme.tally"


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=NAME):
    name: str
    amount: int = 1


@dataclass(frozen=True, slots=True)
class Upgrades(Query[int], fsm=NAME):
    """Returns how many times ``upgrade`` has run on this state."""


class TallyV1(FSM, name=NAME, version=1):
    sums: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.sums[command.name] = self.sums.get(command.name, 0) + command.amount
        return self.sums[command.name]

    @answers(Upgrades)
    def upgrades(self, query: Upgrades) -> int:
        return 0


class TallyV2(FSM, name=NAME, version=2):
    """Stores the sums in tenths, so every amount is multiplied by ten."""

    sums: Table[str, int]
    upgraded: Table[int, int]

    def upgrade(self, from_version: int, context: Context) -> None:
        assert from_version == 1
        self.upgraded[context.revision] = from_version
        for name, total in list(self.sums.items()):
            self.sums[name] = 10 * total

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.sums[command.name] = self.sums.get(command.name, 0) + 10 * command.amount
        return self.sums[command.name]

    @answers(Upgrades)
    def upgrades(self, query: Upgrades) -> int:
        return len(self.upgraded)


BOTH = (TallyV1, TallyV2)


def version_of(node: SimulatedNode) -> int:
    assert node.replica is not None
    row = node.replica.machine.system.manifest.get(NAME)
    return 0 if row is None else row.version


async def restart_with(node: SimulatedNode, plugins: Any) -> None:
    await node.kill()
    node.plugins = plugins
    node.start()


async def started(world: World) -> None:
    world.plugins = (TallyV1,)
    world.start_all()
    await world.wait_for_leader()
    await world.wait_until(lambda: all(node.replica is not None and version_of(node) == 1 for node in world.nodes))


async def is_serving(world: World, node: SimulatedNode) -> None:
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    index = leader.replica.machine.applied_index
    await world.wait_until(lambda: node.replica is not None and node.replica.machine.applied_index >= index)


def hold_trials(node: SimulatedNode) -> trio.Event:
    """Delay the node's trial runs of plugin upgrades until the returned event is set."""
    released = trio.Event()

    async def run_when_released(work: Callable[[], Any]) -> Any:
        await released.wait()
        return work()

    assert node.replica is not None
    node.replica.maintenance.trials.run_in_worker = run_when_released
    return released


def results_of(node: SimulatedNode) -> set[str]:
    """Return the peer ids of the members whose trial results ``node`` has applied."""
    assert node.replica is not None
    trial = node.replica.machine.system.trials.get(NAME)
    return set() if trial is None else {result.peer_id for result in trial.results}


async def upgraded_without(world: World, laggard: SimulatedNode) -> None:
    """Activate version 2 while ``laggard`` is down, and leave only version 1 installed on ``laggard``.

    ``laggard`` passes the trial of version 2 first, and is killed just before the activation.
    """
    await started(world)
    first, last = (node for node in world.nodes if node is not laggard)
    for node in (laggard, first):
        await restart_with(node, BOTH)
        await is_serving(world, node)
    released = hold_trials(first)
    await restart_with(last, BOTH)
    await world.wait_until(lambda: first.replica is not None and laggard.peer_id in results_of(first))
    await laggard.kill()
    laggard.plugins = (TallyV1,)
    released.set()
    await world.wait_until(lambda: all(node.replica is not None and version_of(node) == 2 for node in (first, last)))
