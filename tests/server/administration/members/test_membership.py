"""A membership change reports its true result, even if the leader changes before it takes effect (SAFETY 29)."""

from __future__ import annotations

import pytest
import trio

from tauraft.errors import NotLeader, Refused
from tauraft.server.state_machine.tables import MemoryRow
from tauraft.simulator.world import World
from tauraft_primitives.kv.messages import Put
from tests.simulator.helpers import serves

pytestmark = pytest.mark.untimed


@pytest.mark.simulation(seed=1)
async def test_a_change_that_the_next_leader_overwrote_is_not_reported_as_done(world: World) -> None:
    """Otherwise the caller would shut down a member that is still a voter."""
    world.start_all()
    old = await world.wait_for_leader()
    others = [node for node in world.nodes if node is not old]
    world.network.partition([old.peer_id], [node.peer_id for node in others])

    async def remove() -> None:
        with pytest.raises(NotLeader, match="nothing was"):
            await old.administration.call("remove_server", {"peer_id": others[0].peer_id, "force": True})

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove)
        await world.wait_until(lambda: any(node.replica.roster.is_leader for node in others))
        (new,) = (node for node in others if node.replica.roster.is_leader)
        async with world.client(has_choice=True, home=new) as client:
            await client.opened()
            await client.submit(Put("k", b"v"))
        world.network.heal()
    assert len(new.replica.raft.membership.voters) == 3


@pytest.mark.simulation(seed=1, replicas=2)
async def test_the_survivor_of_two_serves_after_a_removal_and_a_power_cut(world: World) -> None:
    """Even without a later write, the survivor's disk must record that the other vote is no longer needed."""
    world.start_all()
    left = await world.wait_for_leader()
    (removed,) = (node for node in world.nodes if node is not left)
    await trio.sleep(1)
    await left.administration.call("remove_server", {"peer_id": removed.peer_id})
    await removed.kill()
    await left.cut_power()
    left.start()
    await serves(world)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.simulation(replicas=3)
async def test_the_cluster_serves_if_a_leader_dies_right_after_removing_itself(world: World, seed: int) -> None:
    world.start_all()
    for _ in range(2):
        leader = await world.wait_for_leader()
        await trio.sleep(1)
        await leader.administration.call("remove_server", {"peer_id": leader.peer_id})
        await leader.kill()
        await serves(world)


@pytest.mark.simulation(seed=1, replicas=4)
async def test_a_removal_returns_only_once_a_remaining_majority_has_stored_it(world: World) -> None:
    """One of four members is removed and stopped, and the leader dies.

    The other two must know that they are a quorum.
    """
    world.start_all()
    leader = await world.wait_for_leader()
    removed, *others = (node for node in world.nodes if node is not leader)
    await trio.sleep(1)
    await leader.administration.call("remove_server", {"peer_id": removed.peer_id})
    for node in (leader, removed):
        await node.kill()
    for node in others:
        await node.cut_power()
        node.start()
    await serves(world)


@pytest.mark.simulation(seed=1, replicas=2)
async def test_a_leader_without_a_successor_refuses_to_remove_itself(world: World) -> None:
    """Otherwise the remaining member would have the change in its log, but never learn that it is committed."""
    world.start_all()
    leader = await world.wait_for_leader()
    (other,) = (node for node in world.nodes if node is not leader)
    await trio.sleep(1)
    other.replica.raft.may_lead = False
    with pytest.raises(Refused, match="was not removed"):
        await leader.administration.call("remove_server", {"peer_id": leader.peer_id})
    assert len(leader.replica.raft.membership.voters) == 2


@pytest.mark.simulation(seed=1)
async def test_leadership_is_not_handed_to_a_voter_that_is_gone(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    gone, other = (node for node in world.nodes if node is not leader)
    await gone.kill()
    await trio.sleep(3)
    await leader.administration.call("transfer_leadership", {})
    await world.wait_until(lambda: world.leader is other, 2)


@pytest.mark.slow
@pytest.mark.parametrize("removes_leader", [False, True])
@pytest.mark.simulation(seed=1)
async def test_the_rows_of_a_removed_member_are_deleted(world: World, removes_leader: bool) -> None:
    for node in world.nodes:
        node.memory = MemoryRow(1 << 30, 1)
    world.start_all()
    await trio.sleep(10)
    leader = await world.wait_for_leader()
    removed = leader if removes_leader else next(node for node in world.nodes if node is not leader)
    assert removed.peer_id in leader.replica.machine.system.memory
    await leader.administration.call("remove_server", {"peer_id": removed.peer_id})
    await trio.sleep(10)
    others = {node.peer_id: node.replica.machine.system for node in world.nodes if node is not removed}
    for system in others.values():
        assert set(system.replicas) == set(system.memory) == set(others)
