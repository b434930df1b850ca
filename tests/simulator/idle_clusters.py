"""Inspects and partitions simulated clusters whose replicas become quiescent."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import trio

from tauraft.server.replica import Replica
from tauraft.simulator.world import SimulatedNode, World


def replica_of(node: SimulatedNode) -> Replica:
    assert node.replica is not None
    return node.replica


def replicas(world: World) -> Iterator[Replica]:
    for node in world.nodes:
        if node.is_up:
            yield from (replica_of(node), *node.other_replicas)


def are_quiescent(world: World) -> bool:
    return all(replica._pacer.is_quiescent for replica in replicas(world))


def followers_of(world: World, leader: SimulatedNode) -> list[SimulatedNode]:
    return [node for node in world.nodes if node is not leader]


def isolate(world: World, node: SimulatedNode) -> None:
    world.network.partition([node.peer_id], [other.peer_id for other in followers_of(world, node)])


async def seconds_until(world: World, condition: Callable[[], bool]) -> float:
    began_s = trio.current_time()
    await world.wait_until(condition)
    return trio.current_time() - began_s
