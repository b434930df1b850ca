"""Members that leave never stop those that stay, and a member that was removed finds out.

Covers: SAFETY 57.
"""

from __future__ import annotations

from contextlib import nullcontext
from random import Random

import pytest
import trio

from tauraft.client.departure import LEAVE_TIMEOUT_S, LONGEST_LEAVE_S, depart
from tauraft.core import Member, MembershipChange, Step, StepKind
from tauraft.errors import Refused
from tauraft.limits import MIB
from tauraft.protocol import Hello
from tauraft.server.administration.members.membership import STOPPING_S
from tauraft.server.state_machine import MemoryRow
from tauraft.simulator.world import SimulatedNode, World, run_world
from tauraft_primitives.kv.messages import Get, Put
from tests.tiers import seeds

pytestmark = pytest.mark.untimed


def member(node: SimulatedNode) -> Member:
    return Member(node.peer_id, node.incarnation)


async def form(world: World, voters: int) -> list[SimulatedNode]:
    """Start a cluster that has a key and ``voters`` voters. Return the leader, the other voters, and the learners."""
    cluster_id, founders = world.clusters[world.namespace]
    world.clusters[world.namespace] = cluster_id, founders[:voters]
    world.max_voters = voters
    world.start_all()
    leader = await world.wait_for_leader()
    for node in world.nodes[voters:]:
        await leader.administration.add(member(node), is_voter=False, timeout_s=5)
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("before", b"1"))
    await trio.sleep(2)
    return sorted(world.nodes, key=lambda node: node is not leader)


async def leave(world: World, *nodes: SimulatedNode) -> list[str]:
    """Let ``nodes`` leave at once, and stop each one as soon as it has its answer. Return their problems."""
    problems = []

    async def leave_one(node: SimulatedNode) -> None:
        dialer = world.client(home=node).dialer(None)
        problems.append(await depart(dialer, node.peer_id, node.clock.boottime_ns, Random(1), Hello(1, "", "", 1)))
        await node.kill()

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(leave_one, node)
    return problems


async def roles_after_a_write(world: World) -> tuple[set[str], set[str]]:
    """Check that the cluster has kept its key and accepts a write at once. Return its voters and its learners."""
    with trio.fail_after(2):
        async with world.client() as client:
            await client.opened()
            await client.submit(Put("after", b"1"))
            assert await client.query(Get("before")) is not None
    membership = world.leader.replica.raft.membership
    return {one.peer_id for one in membership.voters}, {one.peer_id for one in membership.learners}


def names(*nodes: SimulatedNode) -> set[str]:
    return {node.peer_id for node in nodes}


@pytest.mark.simulation(seed=1, replicas=2)
async def test_the_last_voter_hands_its_vote_to_a_learner(world: World) -> None:
    old, new = await form(world, 1)
    assert await leave(world, old) == [""]
    assert await roles_after_a_write(world) == (names(new), set())


@pytest.mark.parametrize("leaver", [0, 1], ids=["voter", "learner"])
@pytest.mark.simulation(seed=1, replicas=2)
async def test_a_member_that_has_just_restarted_does_not_trust_its_outdated_member_list(
    world: World, leaver: int
) -> None:
    nodes = await form(world, 1)
    leaving = nodes.pop(leaver)
    await leaving.cut_power()
    leaving.start()
    assert await leave(world, leaving) == [""]
    assert await roles_after_a_write(world) == (names(*nodes), set())


@pytest.mark.simulation(seed=1, replicas=2)
async def test_the_last_voter_waits_for_a_learner_that_returns_just_in_time(world: World) -> None:
    old, new = await form(world, 1)
    new.pause()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leave, world, old)
        await trio.sleep(1.5)
        new.resume()
    assert await roles_after_a_write(world) == (names(new), set())


@pytest.mark.parametrize("after_s", [0, 1.2])
@pytest.mark.simulation(seed=1, replicas=2)
async def test_one_of_two_voters_waits_for_the_other_to_return(world: World, after_s: float) -> None:
    leaving, staying = await form(world, 2)
    world.network.cut(staying.peer_id, leaving.peer_id, both_ways=False)
    await trio.sleep(after_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leave, world, leaving)
        await trio.sleep(2)
        world.network.heal()
    assert await roles_after_a_write(world) == (names(staying), set())


@pytest.mark.slow
@pytest.mark.parametrize("leaver", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("has_learner", [True, False])
def test_a_voter_leaves_while_another_is_dead(leaver: int, has_learner: bool) -> None:
    async def story(world: World) -> None:
        *alive, dead = (nodes := await form(world, 3))[:3]
        await dead.kill()
        assert await leave(world, alive.pop(leaver)) == [""]
        expected = (names(*alive, dead, nodes[3]), set()) if has_learner else (names(*alive), names(dead))
        assert await roles_after_a_write(world) == expected

    run_world(1, story, replicas=3 + has_learner)


@pytest.mark.simulation(seed=1)
async def test_a_voter_that_has_asked_a_paused_leader_asks_the_next_leader(world: World) -> None:
    paused, leaving, staying = await form(world, 3)
    paused.pause()
    assert await leave(world, leaving) == [""]
    assert staying.replica.raft.membership.voters == {member(staying)}
    paused.resume()


@pytest.mark.simulation(seed=1, replicas=5)
async def test_a_dead_voter_keeps_its_vote_if_the_others_have_a_majority_without_it(world: World) -> None:
    *staying, leaving, dead = await form(world, 5)
    await dead.kill()
    await trio.sleep(3)
    assert await leave(world, leaving) == [""]
    assert await roles_after_a_write(world) == (names(*staying, dead), set())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, before_soak=2))
@pytest.mark.parametrize("staying", [1, 3])
@pytest.mark.simulation(replicas=7)
async def test_all_voters_and_some_learners_leave_at_once(world: World, staying: int, seed: int) -> None:
    nodes = await form(world, 3)
    assert set(await leave(world, *nodes[:-staying])) == {""}
    await trio.sleep(0.3)
    assert await roles_after_a_write(world) == (names(*nodes[-staying:]), set())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.simulation(replicas=4)
async def test_distant_voters_that_leave_at_once_do_not_pass_the_leadership_back_and_forth(
    world: World, seed: int
) -> None:
    for node in world.nodes:
        node.is_far = True
    world.calm_links()
    *leaving, staying = await form(world, 3)
    assert set(await leave(world, *leaving)) == {""}
    assert await roles_after_a_write(world) == (names(staying), set())


@pytest.mark.simulation(seed=1, replicas=4)
async def test_if_all_members_leave_at_once_the_last_one_keeps_the_data(world: World) -> None:
    assert set(await leave(world, *await form(world, 3))) == {""}
    world.start_all()
    last = await world.wait_for_leader()
    for node in world.nodes:
        if node is not last:
            await node.kill()
    assert await roles_after_a_write(world) == (names(last), set())


@pytest.mark.slow
@pytest.mark.parametrize("answers", [True, False])
@pytest.mark.parametrize(("busy_s", "leaves"), [(LEAVE_TIMEOUT_S + 5, True), (LONGEST_LEAVE_S + 5, False)])
@pytest.mark.simulation(seed=1)
async def test_a_member_keeps_asking_while_the_leader_is_busy_with_other_changes(
    world: World, busy_s: float, leaves: bool, answers: bool
) -> None:
    leader, leaving, _ = await form(world, 3)
    handlers, until_s = leader.administration._handlers, trio.current_time() + busy_s
    remove = handlers["remove_server"]

    async def busy(arguments: dict[str, object]) -> object:
        if not answers:
            await trio.sleep_until(until_s)
        if trio.current_time() < until_s:
            raise Refused("change-refused", "another membership change is in progress", retry_after=0.5)
        return await remove(arguments)

    handlers["remove_server"] = busy
    assert (await leave(world, leaving) == [""]) == leaves


@pytest.mark.parametrize("has_dead_learner", [False, True])
def test_the_last_member_admits_nobody_while_it_stops(has_dead_learner: bool) -> None:
    async def story(world: World) -> None:
        last, *learners = await form(world, 1)
        for learner in learners:
            await learner.kill()
            await trio.sleep(10)
        with pytest.raises(Refused, match="only voter") if has_dead_learner else nullcontext():
            await last.administration.call("remove_server", {"peer_id": last.peer_id, "is_leaving": True})
        with pytest.raises(Refused, match="last member is stopping"):
            await last.administration.add(Member("new", 1), is_voter=False, timeout_s=5)
        await trio.sleep(STOPPING_S)
        await last.administration.add(Member("new", 1), is_voter=False, timeout_s=5)

    run_world(1, story, replicas=1 + has_dead_learner)


@pytest.mark.simulation(seed=1, replicas=2)
async def test_a_member_that_becomes_the_last_one_while_it_leaves_reports_no_problem(world: World) -> None:
    last, learner = await form(world, 1)
    last.replica.intake.propose_change(MembershipChange((Step(StepKind.REMOVE, member(learner)),)))
    with trio.fail_after(1):
        await last.administration.call("remove_server", {"peer_id": last.peer_id, "is_leaving": True})


@pytest.mark.parametrize("voters", [1, 3])
def test_a_learner_that_is_too_small_gets_a_vote_only_from_the_last_voter(voters: int) -> None:
    async def story(world: World) -> None:
        for node in world.nodes:
            node.memory = MemoryRow((4_096 if node.number < voters else 128) * MIB, 1)
        *staying, leaving, small = await form(world, voters)
        world.leader.replica.machine.tables.size_bytes = lambda: 9 * MIB
        assert await leave(world, leaving) == [""]
        expected = (names(*staying), names(small)) if staying else (names(small), set())
        assert await roles_after_a_write(world) == expected

    run_world(1, story, replicas=voters + 1)


@pytest.mark.simulation(seed=1, replicas=2)
async def test_the_last_voter_gives_up_leaving_at_once_if_its_only_learner_is_long_dead(world: World) -> None:
    old, dead = await form(world, 1)
    await dead.kill()
    await trio.sleep(10)
    began_s = trio.current_time()
    (problem,) = await leave(world, old)
    assert "it is the only voter" in problem
    assert trio.current_time() - began_s < 1


@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_a_member_without_a_majority_gives_up_and_stays_a_voter(world: World) -> None:
    leaving, *others = await form(world, 3)
    for node in others:
        await node.kill()
    with trio.fail_after(
        LEAVE_TIMEOUT_S + 2 * leaving.replica.roster.timing.election_s + 1
    ):  # it first has to step down
        assert await leave(world, leaving) != [""]
    world.start_all()
    await world.wait_for_leader()
    assert await roles_after_a_write(world) == (names(*world.nodes), set())


@pytest.mark.parametrize("number", [2, 3], ids=["voter", "learner"])
@pytest.mark.simulation(seed=1, replicas=4)
@pytest.mark.slow
async def test_a_member_that_missed_its_removal_learns_of_it_and_can_be_stopped(world: World, number: int) -> None:
    nodes = await form(world, 3)
    removed = nodes.pop(number)
    world.network.partition([removed.peer_id], list(names(*nodes)))
    nodes[0].replica.intake.propose_change(MembershipChange((Step(StepKind.REMOVE, member(removed)),)))
    await trio.sleep(3)
    assert not removed.replica.roster.is_removed
    world.network.heal()
    await world.wait_until(lambda: removed.replica.roster.is_removed, 10)
    status = await removed.administration.call("status", {})
    assert {one["peer_id"] for one in status["members"]} == names(*nodes)
    assert "no longer a member" in " ".join(status["warnings"])
    assert (await removed.administration.call("can_stop", {}))["can_stop"]

    await nodes[0].administration.add(member(removed), is_voter=False, timeout_s=5)
    await world.wait_until(lambda: not removed.replica.roster.is_removed, 5)


@pytest.mark.simulation(seed=1, replicas=4)
async def test_a_new_member_does_not_take_an_outdated_member_list_for_its_removal(world: World) -> None:
    cluster_id, founders = world.clusters[world.namespace]
    world.clusters[world.namespace] = cluster_id, founders[:3]
    world.start_all()
    leader, new = await world.wait_for_leader(), world.nodes[3]
    outdated, other = (node for node in world.nodes[:3] if node is not leader)
    await trio.sleep(2)
    world.network.partition([outdated.peer_id], list(names(leader, other)))
    await leader.administration.add(member(new), is_voter=False, timeout_s=5)
    await trio.sleep(2)
    await leader.kill()
    await other.kill()
    await trio.sleep(20)
    assert member(new) not in outdated.replica.raft.membership.all_members()
    assert new.replica.raft.leader is None and not new.replica.roster.is_removed
