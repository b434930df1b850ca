"""A request to transfer leadership reports its result, and accepts every name of a member."""

from __future__ import annotations

import pytest
import trio

from tauraft.errors import Refused, TauraftError, Unavailable
from tauraft.simulator.world import SimulatedNode, World
from tauraft.util.names import peer_id_named
from tests.simulator.helpers import started

pytestmark = pytest.mark.untimed

ALIASES = {
    "12D3KooWaaa111": ("web", "host1"),
    "12D3KooWbbb222": ("tauraft up", "host2"),
    "12D3KooWccc332": ("tauraft up", "host2"),
    "12D3KooWddd444": ("", ""),
}


@pytest.mark.parametrize("name", ["12D3KooWaaa111", "aaa111", "...aaa111", "web", "host1"])
def test_a_member_is_found_by_its_id_short_id_label_or_host(name: str) -> None:
    assert peer_id_named(name, ALIASES) == "12D3KooWaaa111"


@pytest.mark.parametrize("name", ["", "...", "1", "12D3KooW", "nobody"])
def test_an_empty_or_partial_name_matches_no_member(name: str) -> None:
    assert peer_id_named(name, ALIASES) is None


@pytest.mark.parametrize("name", ["tauraft up", "host2", "2"])
def test_a_name_of_several_members_is_refused_with_their_short_ids(name: str) -> None:
    with pytest.raises(Refused, match=r"\.\.\.bbb222, \.\.\.ccc332"):
        peer_id_named(name, ALIASES, shortest=1)


@pytest.mark.parametrize("asked", range(3))
@pytest.mark.simulation(seed=1)
async def test_the_asked_node_knows_the_new_leader_when_the_transfer_returns(world: World, asked: int) -> None:
    nodes = await started(world)
    await nodes[asked].administration.call("transfer_leadership", {"to": f"...{nodes[1].peer_id}"})
    assert nodes[asked].replica.roster.leader.peer_id == nodes[1].peer_id


@pytest.mark.parametrize("asked", [0, 2])
@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_a_transfer_to_the_leader_itself_succeeds_without_an_election(world: World, asked: int) -> None:
    nodes = await started(world)
    term = nodes[0].replica.raft.term
    await nodes[asked].administration.call("transfer_leadership", {"to": nodes[0].peer_id})
    assert nodes[0].replica.roster.is_leader and nodes[0].replica.raft.term == term


@pytest.mark.simulation(seed=1)
async def test_a_transfer_to_a_dead_voter_is_refused_before_it_holds_back_writes(world: World) -> None:
    leader, dead, other = await started(world)
    await dead.kill()
    await trio.sleep(3)
    with trio.fail_after(0.5), pytest.raises(Refused, match=f"not transferred: {dead.peer_id} is"):
        await other.administration.call("transfer_leadership", {"to": dead.peer_id})
    assert world.leader is leader


@pytest.mark.simulation(seed=1)
async def test_a_transfer_that_the_target_does_not_take_up_is_reported_as_failed(world: World) -> None:
    leader, target, _ = await started(world)
    target.replica.raft.may_lead = False
    with pytest.raises(Refused, match=f"{leader.peer_id} is still the leader"):
        await leader.administration.call("transfer_leadership", {"to": target.peer_id})


@pytest.mark.simulation(seed=1)
async def test_a_follower_no_longer_lists_a_member_when_its_removal_returns(world: World) -> None:
    _, asked, removed = await started(world)
    await asked.administration.call("remove_server", {"peer_id": removed.peer_id})
    assert len(await asked.administration.call("members", {})) == 2


@pytest.mark.parametrize("asked", range(3))
@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_a_refusal_says_when_to_retry_on_every_node(world: World, asked: int) -> None:
    nodes = await started(world)
    nodes[1].replica.raft.may_lead = False
    with pytest.raises(Refused, match="is still the leader") as refused:
        await nodes[asked].administration.call("transfer_leadership", {"to": nodes[1].peer_id})
    assert refused.value.retry_after == 1.0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10, 14))
@pytest.mark.simulation(replicas=5)
async def test_four_of_five_voters_leave_at_once_without_passing_leadership_back_and_forth(
    world: World, seed: int
) -> None:
    async def leave(world: World, node: SimulatedNode) -> None:
        await trio.sleep(world.random.uniform(0, 0.1))
        while node.is_running:
            try:
                await node.administration.call("remove_server", {"peer_id": node.peer_id})
            except TauraftError as error:
                if not isinstance(error, Unavailable) and error.retry_after is None:
                    raise
                await trio.sleep(0.1)
            else:
                await node.kill()

    *leaving, last = await started(world)
    term = last.replica.raft.term
    for node in world.nodes:
        node.slow_disk(lambda: world.random.uniform(0, 0.06))
    async with trio.open_nursery() as tasks:
        for node in leaving:
            tasks.start_soon(leave, world, node)
    assert last.replica.raft.membership.voters == {last.replica.roster.me}
    assert last.replica.raft.term - term <= len(leaving)
