"""Tests what happens to clients and their requests when a member begins to relay, or finds that it need not."""

from __future__ import annotations

import pytest

from tauraft.fsm.payloads import encode_message
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.helpers import make_full, make_room, started


async def fill_disk(world: World, node: SimulatedNode, client: SimulatedClient) -> None:
    """Make ``node`` fail to write a command of ``client``, whose answer nobody waits for."""
    make_full(node)
    client.connector.session.submit(
        encode_message(Put("large", bytes(200_000))),
        waits=False,
        timeout_ns=None,
        plain_timeout_ns=10**10,
        done=lambda *_: None,
    )
    await world.wait_until(lambda: node.replica is not None and node.replica.suspension is not None, 5)


@pytest.mark.simulation(seed=1, replicas=2)
async def test_held_requests_are_served_if_the_member_recovers_before_it_finds_a_relay_target(world: World) -> None:
    """The other member is no relay target, because it has no majority without this one."""
    _, here = await started(world)
    async with world.client(host=here) as client:
        await client.opened()
        await fill_disk(world, here, client)
        make_room(here)
        assert await client.query(Get("missing"), timeout_s=5) is None
