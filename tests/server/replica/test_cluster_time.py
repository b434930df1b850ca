"""Cluster time advances while there is a quorum, and never faster than real time, despite host and network faults.

Covers: SAFETY 18.
"""

from __future__ import annotations

import pytest
import trio

from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.locks.messages import Acquire

pytestmark = pytest.mark.untimed

TTL_S = 2.0
RATE = 0.01  # the fraction by which clock rates may differ


async def passed(world: World, seconds: float) -> float:
    """Sleep for ``seconds``, and return how far the cluster clock has advanced."""
    leader = world.leader
    assert leader is not None
    before = leader.replica.leading.now_of_reads_ns(0)
    await trio.sleep(seconds)
    assert world.leader is leader
    return (leader.replica.leading.now_of_reads_ns(0) - before) / 1e9


@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_cluster_time_advances_after_a_voter_reboots(world: World) -> None:
    """A reboot resets the voter's monotonic clock. If cluster time stalled, dead clients' locks would not expire."""
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(60)
    first, second = (node for node in world.nodes if node is not leader)
    await first.cut_power()
    first.start()
    await trio.sleep(3)
    await second.cut_power()  # the quorum now depends on the rebooted voter
    assert await passed(world, 10) == pytest.approx(10, rel=2 * RATE)


@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_cluster_time_advances_when_round_trips_exceed_the_heartbeat_interval(world: World) -> None:
    for one in world.nodes:
        for other in world.nodes:
            if one is not other:
                world.network.set_faults(one.peer_id, other.peer_id, delay_s=(0.15, 0.18))
    world.start_all()
    await world.wait_for_leader()
    async with world.client() as client, trio.open_nursery() as nursery:
        await client.opened()
        nursery.start_soon(write_now_and_then, client)
        await trio.sleep(1)
        assert await passed(world, 10) == pytest.approx(10, rel=2 * RATE)
        nursery.cancel_scope.cancel()


async def write_now_and_then(client: SimulatedClient) -> None:
    while True:
        await client.submit(Put("k", b"v"))
        await trio.sleep(0.3)


@pytest.mark.slow
@pytest.mark.parametrize("stopped_s", [0.5, 0.9, 3.0])
@pytest.mark.simulation(seed=3)
async def test_a_lock_granted_after_a_leader_pause_lasts_its_full_ttl(world: World, stopped_s: float) -> None:
    """If the resumed leader added the time of its pause to the cluster clock, the new lock would expire too early."""
    world.start_all()
    leader = await world.wait_for_leader()
    async with world.client(has_choice=True) as one, world.client(has_choice=True) as two:
        await one.opened()
        await two.opened()
        await trio.sleep(3)
        await a_heartbeat_leaves(leader)
        leader.pause()  # the heartbeat's replies queue up at the paused leader
        await trio.sleep(stopped_s)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(acquire, one)
            await trio.sleep(0.01)
            leader.resume()
            await trio.sleep(0.1)
            await acquire(two)
        assert trio.current_time() - began >= TTL_S * (1 - 2 * RATE)


async def a_heartbeat_leaves(leader: SimulatedNode) -> None:
    rounds = leader.replica.leading.last.rounds
    number = rounds.number
    while rounds.number == number:
        await trio.sleep(0.0001)


async def acquire(client: SimulatedClient) -> None:
    await client.submit(Acquire("lock", ttl=TTL_S, patience=10.0), waits=True)
