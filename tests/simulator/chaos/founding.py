"""Lets more nodes than ``expect`` choose the genesis with which a chaos run begins.

The simulator's nodes do not run formation themselves. The real formation code therefore runs first, under faults and
in a simulation of its own, and the run then starts the cluster that it chose.
"""

from __future__ import annotations

from tauraft.formation import Genesis
from tests.simulator import forming


def choose_genesis(seed: int, replicas: int) -> Genesis:
    """Return the genesis that ``replicas`` nodes choose if they expect only a majority of themselves."""
    chosen: list[Genesis | None] = []

    async def story(nodes: forming.Forming) -> None:
        await forming.expected(nodes, expect=replicas // 2 + 1)
        chosen.append(nodes.disks[nodes.names[0]].genesis)

    forming.play(seed, replicas, story, naming="node-{}")
    assert chosen[0] is not None
    return chosen[0]
