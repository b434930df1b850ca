"""Tests when a running member agrees to be recovered. Covers: SAFETY 58."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import pytest
import trio

from tauraft.errors import InvalidArgument, Refused
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.replica import Replica
from tauraft.simulator.world import SimulatedNode, World, run_world
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.recoveries import LostMajority

pytestmark = pytest.mark.untimed


class Recoverer:
    is_requested = False

    def request(self, *arguments: object) -> None:
        self.is_requested = True

    async def compare_with_backups(self, replica: object) -> dict[str, object]:
        return {}

    def must_be_possible(self) -> None:
        pass

    def outcome(self, successor: bytes) -> None:
        return None


async def start(world: World) -> list[SimulatedNode]:
    """Start all nodes, and return them with the leader first."""
    for node in world.nodes:
        node.recoverer = Recoverer()
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(2)
    return sorted(world.nodes, key=lambda node: node is not leader)


async def recover(node: SimulatedNode, **arguments: Any) -> Any:
    return await node.administration.call("recover", arguments)


async def leave_unequal_survivors(world: World) -> tuple[SimulatedNode, SimulatedNode]:
    """Return two survivors of five, of which only the first has an acknowledged write."""
    *lost, ahead, behind = await start(world)
    await behind.kill()
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("acknowledged", b"1"))
    await trio.sleep(1)
    for node in lost:
        await node.kill()
    behind.start()
    await trio.sleep(35)
    return ahead, behind


@pytest.mark.slow
@pytest.mark.simulation(seed=1, replicas=5)
async def test_only_the_survivor_with_the_best_log_may_be_recovered(world: World) -> None:
    ahead, behind = await leave_unequal_survivors(world)
    with pytest.raises(Refused, match=f"{ahead.peer_id} has more of the log"):
        await recover(behind)
    assert (await recover(ahead))["survivors"] == [behind.peer_id]
    assert "run `tauraft recover`" in behind.replica.availability.unavailable_reason


@pytest.mark.simulation(seed=1, replicas=5)
@pytest.mark.slow
async def test_a_member_that_is_cut_off_from_its_leader_is_not_recovered(world: World) -> None:
    leader, first, second, _, cut_off = await start(world)
    for node in (leader, first, second):
        world.network.cut(node.peer_id, cut_off.peer_id)
    await trio.sleep(10)
    assert cut_off.replica.raft.leader is None
    with pytest.raises(Refused, match="the cluster has a leader"):
        await recover(cut_off)


@pytest.mark.simulation(seed=1)
async def test_a_majority_that_has_not_elected_a_leader_yet_is_not_recovered(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = await start(world)
    for node in nodes:
        await node.kill()
    monkeypatch.setattr(Replica, "frames_received", lambda *arguments: None)  # no vote arrives
    world.start_all()
    await trio.sleep(5)
    with pytest.raises(Refused, match="a majority of the voters is running"):
        await recover(nodes[0])


@pytest.mark.parametrize("wrong", [{"successor": b"short"}, {"tokens_above": 1 << 63}, {"hold_off_s": float("nan")}])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_an_argument_that_is_out_of_range_is_refused(world: World, wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        await recover((await start(world))[0], **wrong)


async def lose_three_of_five(world: World) -> list[SimulatedNode]:
    """Return the two survivors, which have equal logs."""
    nodes = await start(world)
    for node in nodes[:3]:
        await node.kill()
    await trio.sleep(10)
    return nodes[3:]


async def try_to_recover(node: SimulatedNode) -> None:
    """Ask for a recovery. An accepted call never returns, so this gives up after a while."""
    with trio.move_on_after(5), suppress(Refused):
        await recover(node, successor=bytes([node.number + 1]) * 16)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0, 0.002, 1])
@pytest.mark.simulation(seed=1, replicas=5)
async def test_two_operators_do_not_recover_two_survivors_at_once(world: World, delay_s: float) -> None:
    first, second = await lose_three_of_five(world)
    async with trio.open_nursery() as operators:
        operators.start_soon(try_to_recover, first)
        await trio.sleep(delay_s)
        operators.start_soon(try_to_recover, second)
    if not first.recoverer.is_requested and not second.recoverer.is_requested:
        await try_to_recover(first)
    assert first.recoverer.is_requested + second.recoverer.is_requested == 1


@pytest.mark.slow
@pytest.mark.simulation(seed=1, replicas=5)
async def test_a_survivor_is_not_recovered_while_a_silent_member_may_be_recovering(world: World) -> None:
    first, second = await lose_three_of_five(world)
    await try_to_recover(first)
    await first.kill()
    with pytest.raises(Refused, match=f"a recovery of {first.peer_id} has begun"):
        await recover(second)
    await trio.sleep(300)
    await try_to_recover(second)
    assert second.recoverer.is_requested


@pytest.mark.simulation(seed=1, replicas=5)
@pytest.mark.slow
async def test_a_survivor_may_be_recovered_at_once_after_the_recovery_of_another_has_failed(world: World) -> None:
    first, second = await lose_three_of_five(world)
    await try_to_recover(first)
    await first.kill()
    first.start()
    await trio.sleep(2)
    await try_to_recover(second)
    assert second.recoverer.is_requested


@pytest.mark.slow
@pytest.mark.simulation(seed=1, replicas=5)
async def test_the_chaos_test_recovers_the_survivor_that_has_applied_most(world: World) -> None:
    ending = LostMajority(world, Random(3))
    world.start_all()
    await ending.restore(world)
    await Nemesis(world, Random(0)).admit_all()
    await ending.check_restored(world)


@pytest.mark.slow
def test_a_member_does_not_follow_the_recovery_of_a_shorter_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """The recovering member goes on if the answer is lost, so the member that answers must compare the logs too."""
    followed: list[bytes] = []
    monkeypatch.setattr("tauraft.simulator.world.NodeServices", partial(NodeServices, await_successor=followed.append))

    async def story(world: World) -> None:
        ahead, behind = await leave_unequal_survivors(world)
        await try_to_recover(behind)
        assert not followed
        await try_to_recover(ahead)
        assert len(followed) == 1

    run_world(1, story, replicas=5)


@pytest.mark.slow
@pytest.mark.simulation(seed=1, replicas=5)
async def test_a_member_that_votes_but_answers_no_calls_does_not_count_as_lost(world: World) -> None:
    ahead, behind = await leave_unequal_survivors(world)
    ahead.assemblies[world.namespace].stop_serving()  # as a member does that lacks a plugin
    with pytest.raises(Refused, match=f"{ahead.peer_id} is running but does not answer"):
        await recover(behind)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_call_that_is_repeated_after_a_restart_reports_that_the_recovery_took_place(world: World) -> None:
    (node,) = await start(world)
    with pytest.raises(Refused, match="the recovery has succeeded"):
        await recover(node, successor=node.replica.roster.cluster_id)
