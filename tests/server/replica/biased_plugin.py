"""Provides a plugin whose results differ between replicas, so that they diverge."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies
from tauraft.simulator.world import SimulatedNode, World


@dataclass(frozen=True, slots=True)
class Write(Command[int], fsm="test.biased"):
    value: int


@dataclass(frozen=True, slots=True)
class Read(Query[int], fsm="test.biased"):
    pass


def biased(bias: int, answer_bias: int = 0) -> type[FSM]:
    """Return a plugin that adds the biases to its writes and answers, so replicas with different biases diverge."""

    class Biased(FSM, name="test.biased", version=1):
        values: Table[str, int]

        @applies(Write)
        def write(self, command: Write, context: Context) -> int:
            self.values["last"] = command.value + (bias if command.value else 0)
            return command.value + answer_bias

        @answers(Read)
        def read(self, query: Read) -> int:
            return self.values.get("last", -1)

    return Biased


def start_biased(world: World, biases: Sequence[int]) -> None:
    """Start each node with the plugin of its bias. The nodes are allowed to stop."""
    for node, bias in zip(world.nodes, biases, strict=True):
        node.plugins = (biased(bias),)
    world.may_stop = lambda node, error: True
    world.start_all()


async def is_suspended_everywhere(world: World) -> None:
    def says(node: SimulatedNode) -> bool:
        return node.replica is not None and bool(node.replica.machine.system.manifest["test.biased"].suspended)

    await world.wait_until(lambda: all(map(says, world.nodes)))
