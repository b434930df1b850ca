"""Starts and inspects the three members that the tests of relaying and of detours use."""

from __future__ import annotations

from typing import Any

import msgpack
import trio

from tauraft.client.watch import watch_request
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.kv.messages import KEYS
from tests.simulator.plugin_upgrades import TallyV1
from tests.watch.roamer import Watched


async def start_members(world: World) -> tuple[SimulatedNode, SimulatedNode, SimulatedNode]:
    """Start three members, and return the leader and its two followers."""
    world.plugins = [TallyV1]
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    second, third = (node for node in world.nodes if node is not leader)
    return leader, second, third


def sessions(node: SimulatedNode) -> set[int]:
    assert node.replica is not None
    return {session.id for session in node.replica.machine.sessions}


async def call(client: SimulatedClient, method: str, **arguments: Any) -> Any:
    told: list[tuple[Any, BaseException | None]] = []
    client.connector.session.call(method, arguments, timeout_ns=10**10, done=lambda *answer: told.append(answer))
    while not told:
        await trio.sleep(0.01)
    data, error = told[0]
    if error is not None:
        raise error
    return msgpack.unpackb(data)


async def watch(client: SimulatedClient, key: str) -> Watched:
    watched = Watched(watch_request(KEYS, key=key, low=None, high=None, since_revision=None, with_state=False))
    opened: list[BaseException | None] = []
    client.connector.session.watch(watched.subscription, opened.append)
    while not opened:
        await trio.sleep(0.01)
    if opened[0] is not None:
        raise opened[0]
    return watched
