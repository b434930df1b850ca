"""Tests whole simulated clusters in which some members have slow disks."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft.server.replica.health.slow_leader import FOLLOWS_LEADERSHIP, FRESH_NS, NO_FAST_MAJORITY
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World, run_world
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.locks.messages import Acquire

pytestmark = pytest.mark.untimed


async def time_of_put_s(client: SimulatedClient) -> float:
    began_s = trio.current_time()
    await client.submit(Put("key", b"value"))
    return trio.current_time() - began_s


@pytest.mark.simulation(seed=0)
async def test_a_write_waits_for_a_slow_leader_and_for_a_slow_majority_but_not_for_one_slow_follower(
    world: World,
) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    one, other = [node for node in world.nodes if node is not leader]
    async with world.client(has_choice=True) as client:
        await client.opened()
        for slow, waits in (([one], False), ([one, other], True), ([leader], True), ([], False)):
            await trio.sleep(2)
            for node in world.nodes:
                node.slow_disk((lambda: 0.4) if node in slow else None)
            assert (await time_of_put_s(client) >= 0.4) is waits, [node.peer_id for node in slow]


@asynccontextmanager
async def busy_cluster(world: World, think_s: float = 0.3) -> AsyncIterator[tuple[SimulatedNode, list[str]]]:
    """Start a cluster with a writing client. Yield its leader, and a list that collects the later leaders."""
    world.start_all()
    first = await world.wait_for_leader()
    successors: list[str] = []

    async def write(client: SimulatedClient) -> None:
        while True:
            with suppress(TauraftError):
                await client.submit(Put("key", b"value"))
            await trio.sleep(think_s)

    async def note_leaders() -> None:
        last = first
        while True:
            leader = world.leader
            if leader is not None and leader is not last:
                last = leader
                successors.append(leader.peer_id)
            await trio.sleep(0.25)

    async with world.client(ttl_s=6, has_choice=True) as client, trio.open_nursery() as tasks:
        await client.submit(Acquire("lock"))  # so that its keepalives are written even if it is idle
        tasks.start_soon(write, client)
        tasks.start_soon(note_leaders)
        await trio.sleep(2)
        yield first, successors
        tasks.cancel_scope.cancel()
        assert not client.is_lost


@pytest.mark.slow
@pytest.mark.parametrize(("sync_s", "think_s"), [(0.15, 0.1), (0.6, 0.05), (0.5, math.inf)])
def test_a_slow_leader_warns_and_hands_over_once(
    sync_s: float, think_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    """In the last case the only writes are a session's keepalives."""

    async def story(world: World) -> None:
        async with busy_cluster(world, think_s) as (leader, successors):
            leader.slow_disk(lambda: sync_s)
            await world.wait_until(lambda: bool(successors), 15 if think_s < 1 else 30)
            await trio.sleep(8)
        assert len(successors) == 1

    run_world(1, story)
    assert caplog.text.count("much longer than on other members; transferring leadership to") == 1


@pytest.mark.slow
def test_leadership_moves_only_once_if_leading_is_what_slows_a_disk(caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World) -> None:
        async with busy_cluster(world) as (_, successors):
            for node in world.nodes:
                node.slow_disk(lambda node=node: 0.5 * (node is world.leader))  # type: ignore[misc]
            await trio.sleep(40)
        assert len(successors) == 1

    run_world(2, story)
    assert caplog.text.count(FOLLOWS_LEADERSHIP) == 1


@pytest.mark.slow
@pytest.mark.parametrize("follower", ["slow", "dead", "silent"])
def test_a_slow_leader_stays_unless_a_majority_without_it_is_known_to_be_fast(
    follower: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The silent follower answers heartbeats, but its reports do not arrive."""

    async def story(world: World) -> None:
        async with busy_cluster(world) as (leader, successors):
            other = next(node for node in world.nodes if node is not leader)
            assert other.replica is not None
            if follower == "slow":
                other.slow_disk(lambda: 0.5)
            elif follower == "dead":
                await other.kill()
            else:
                monkeypatch.setattr(other.replica.health, "_report_to", lambda leader, now_ns: None)
                await trio.sleep(FRESH_NS / 1e9)
            leader.slow_disk(lambda: 0.5)
            await trio.sleep(20)
        assert not successors

    run_world(3, story)
    assert caplog.text.count(NO_FAST_MAJORITY) == 1


@pytest.mark.simulation(seed=4)
@pytest.mark.slow
async def test_an_operator_can_transfer_leadership_away_from_a_slow_leader_through_a_follower(world: World) -> None:
    async with busy_cluster(world, think_s=0.02) as (leader, successors):
        leader.slow_disk(lambda: 0.4)
        await trio.sleep(2)
        assert not successors
        follower = [node for node in world.nodes if node is not leader][-1]
        await follower.administration.call("transfer_leadership", {"to": follower.peer_id})
        await world.wait_until(lambda: bool(successors), 3)
    assert successors == [follower.peer_id]
