"""Tests random faults in a mostly idle cluster. Locks must stay exclusive, and the cluster must become idle again."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.locks.messages import Acquire, Release
from tests.simulator.idle_clusters import are_quiescent, isolate, replica_of
from tests.tiers import seeds

pytestmark = pytest.mark.untimed

TTL_S = 3.0
FAULTS = 8
Embedded = defaultdict[SimulatedNode | None, list[SimulatedClient]]  # the clients that run in each node's process


async def use_the_lock_rarely(world: World, holders: list[SimulatedClient], embedded: Embedded) -> None:
    random = world.random
    while True:
        home = random.choice([None, *world.nodes])
        async with world.client(home=home, ttl_s=TTL_S) as client:
            embedded[home].append(client)
            with suppress(TauraftError):
                while not client.is_lost:
                    await trio.sleep(random.uniform(0, 5 * TTL_S))
                    grant = await client.submit(Acquire("lock"), waits=True)
                    if client.is_past_deadline:
                        break
                    assert all(holder.is_past_deadline for holder in holders), "two clients rely on one lock"
                    holders.append(client)
                    await trio.sleep(random.uniform(0, TTL_S))
                    holders.remove(client)
                    await client.submit(Release("lock", grant.token))


async def cause_a_fault(world: World, embedded: Embedded) -> None:
    random = world.random
    node, other = random.sample(world.nodes, 2)
    match random.randrange(5):
        case 0:
            for client in embedded.pop(node, ()):
                client.kill()
            await node.cut_power()
        case 1:
            node.pause()
        case 2:
            isolate(world, node)
        case 3:
            world.network.cut(node.peer_id, other.peer_id, both_ways=False)
        case _:
            world.network.set_faults(node.peer_id, other.peer_id, loss=0.3, duplication=0.3, delay_s=(0.0, 0.5))
    await trio.sleep(random.uniform(0, 2 * TTL_S))
    world.network.heal()
    world.calm_links()
    node.resume()
    if not node.is_running:
        node.start()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20, before_soak=1))
@pytest.mark.simulation
async def test_faults_during_idleness_leave_locks_exclusive_and_no_session_behind(world: World, seed: int) -> None:
    world.other_namespaces = 1
    world.start_all()
    holders: list[SimulatedClient] = []
    embedded: Embedded = defaultdict(list)
    async with trio.open_nursery() as clients:
        for _ in range(3):
            clients.start_soon(use_the_lock_rarely, world, holders, embedded)
        for _ in range(FAULTS):
            await trio.sleep(world.random.uniform(0, 3 * TTL_S))
            await cause_a_fault(world, embedded)
            world.observe()
        leader = await world.wait_for_leader()
        await trio.sleep(TTL_S)
        clients.cancel_scope.cancel()
    await world.wait_until(lambda: not len(replica_of(leader).machine.sessions), 2 * TTL_S)
    await world.wait_until(lambda: are_quiescent(world))
