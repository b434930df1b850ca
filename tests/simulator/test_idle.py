"""Tests that waiting is free: a cluster with thousands of waiters and deadlines commits only session keepalives."""

from __future__ import annotations

import pytest
import trio

from tauraft.commands import Put
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.helpers import committed

pytestmark = pytest.mark.untimed

MANY = 1_000
TTL_S = 10.0
MINUTE_S = 60.0


@pytest.mark.slow
@pytest.mark.simulation(seed=11)
async def test_waiters_and_deadlines_commit_nothing_while_they_wait(world: World) -> None:
    world.snapshot_commands = 1_000_000
    world.start_all()
    await world.wait_for_leader()
    async with trio.open_nursery() as nursery:
        clients: list[SimulatedClient] = []
        for _ in world.nodes:
            client = world.client(ttl_s=TTL_S)
            await client.__aenter__()
            await client.opened()
            clients.append(client)
        await clients[0].submit(Acquire("lock"))
        async with trio.open_nursery() as putting:
            for number in range(MANY):
                putting.start_soon(clients[0].submit, Put(f"key {number}", b"v", ttl=3_600.0))
        for number in range(MANY):
            waiter = clients[1 + number % 2]
            nursery.start_soon(lambda waiter=waiter: waiter.submit(Acquire("lock"), 7_200.0, waits=True))  # type: ignore[misc]
        await trio.sleep(TTL_S)

        leader = await world.wait_for_leader()
        assert leader.replica is not None
        before, revision = leader.replica.raft.log.commit, leader.replica.machine.state.revision
        assert sum(len(session.tickets) for session in leader.replica.machine.sessions) == MANY
        await trio.sleep(MINUTE_S)
        told = committed(leader, before)
        renewals = len(clients) * MINUTE_S / (TTL_S / 3)
        assert set(told) == {"KeepAlive", "entries"}, told
        assert MINUTE_S / TTL_S <= told["entries"] <= renewals + len(clients)
        assert leader.replica.machine.state.revision - revision <= told["KeepAlive"]
        assert not any(client.is_lost for client in clients)
        nursery.cancel_scope.cancel()
    for client in clients:
        client.kill()
