"""Tests what clients see of the cluster time when members restart and leaders change. Covers: SAFETY 15, SAFETY 52."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import trio

from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.kv.messages import Get, Items, Put
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.chaos.checkers.cluster_time import checking_cluster_time
from tests.simulator.chaos.stopwatch import ReadTime, Stopwatch
from tests.simulator.helpers import ask_stale

pytestmark = pytest.mark.untimed


@pytest.fixture(autouse=True)
def _checked_cluster_time() -> Iterator[None]:
    with checking_cluster_time():
        yield


async def start_members(world: World) -> tuple[SimulatedNode, SimulatedNode, SimulatedNode]:
    """Start three members, and return the leader and its two followers."""
    world.plugins = [Stopwatch]
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    second, third = (node for node in world.nodes if node is not leader)
    return leader, second, third


async def connect(world: World, home: SimulatedNode) -> SimulatedClient:
    client = await world.client(home=home).__aenter__()
    await client.opened()
    return client


async def elect(world: World, wanted: SimulatedNode) -> None:
    """Make ``wanted`` the next leader, by keeping the other members from standing for election."""
    await world.wait_until(lambda: wanted.is_up)
    for node in world.nodes:
        if node.replica is not None:
            node.replica.raft.may_lead = node is wanted
    await world.wait_until(lambda: world.leader is wanted)


async def restart(world: World, *nodes: SimulatedNode) -> None:
    for node in nodes:
        await node.kill()
    for node in nodes:
        node.start()
    while not all(node.is_up for node in nodes):
        await trio.lowlevel.checkpoint()


@pytest.mark.slow
@pytest.mark.simulation(seed=1)
async def test_a_lock_stays_exclusive_when_a_member_remembers_a_time_that_the_cluster_has_lost(world: World) -> None:
    first, second, stays = await start_members(world)
    await trio.sleep(60)  # there is no session, so nothing is written
    await restart(world, first, second)
    await elect(world, second)
    holder, rival = await connect(world, second), await connect(world, stays)
    await holder.submit(Acquire("lock"))
    await trio.sleep(0.5)
    world.network.partition([second.peer_id], [first.peer_id, stays.peer_id])
    await elect(world, stays)
    await rival.submit(Acquire("lock"), 30, waits=True)
    assert holder.is_past_deadline


@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_the_time_of_an_idle_cluster_survives_a_change_of_leader(world: World) -> None:
    leader, second, third = await start_members(world)
    await trio.sleep(60)
    await leader.kill()
    await elect(world, second)
    client = await connect(world, third)
    assert await client.query(ReadTime()) / 1e9 >= 60


@pytest.mark.simulation(seed=1)
async def test_the_time_of_an_idle_cluster_survives_a_leader_that_sends_no_heartbeat(world: World) -> None:
    first, second, third = await start_members(world)
    await trio.sleep(60)
    for leader, successor in ((first, second), (second, third)):
        assert leader.replica is not None and successor.replica is not None
        leader.replica.raft.transfer(successor.replica.roster.me)
        leader.replica.intake.wake()
        await world.wait_until(lambda: world.leader is successor)  # noqa: B023 - called before the next round
    assert await (await connect(world, third)).query(ReadTime()) / 1e9 >= 59


@pytest.mark.parametrize("is_at_leader", [False, True])
@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_read_time_does_not_go_back_after_all_members_restart(world: World, is_at_leader: bool) -> None:
    leader, follower, third = await start_members(world)
    client = await connect(world, leader if is_at_leader else follower)
    await trio.sleep(2)
    seen_ns = await client.query(ReadTime())
    client.kill()
    await restart(world, *world.nodes)
    other = await connect(world, third)
    assert await other.query(ReadTime()) >= seen_ns


@pytest.mark.parametrize("is_at_leader", [False, True])
@pytest.mark.simulation(seed=1)
async def test_a_read_in_an_idle_cluster_sees_a_recent_time_without_waiting_for_a_heartbeat(
    world: World, is_at_leader: bool
) -> None:
    leader, follower, _ = await start_members(world)
    client = await connect(world, leader if is_at_leader else follower)
    assert leader.replica is not None
    for _ in range(20):
        await trio.sleep(world.random.uniform(0, 1))
        began_s, current_ns = trio.current_time(), leader.replica.leading.now_of_reads_ns(0)
        assert await client.query(ReadTime()) >= current_ns - leader.replica.leading.read_lag_ns
        assert trio.current_time() - began_s < 0.03


@pytest.mark.slow
@pytest.mark.simulation(seed=1)
async def test_only_reads_that_need_the_time_cause_entries_and_ten_a_second_at_most(world: World) -> None:
    leader, follower, _ = await start_members(world)
    client = await connect(world, follower)
    await client.submit(Put("plain", b""))
    await client.submit(Put("timed", b"", ttl=100))
    assert leader.replica is not None
    raft, entries = leader.replica.raft, []
    for queries in ([Get("plain"), Get("timed"), Items()], [ReadTime()]):
        await trio.sleep(0.5)
        before = raft.last_index
        with trio.move_on_after(2):
            while True:
                await ask_stale(client, Get("plain"))
                for query in queries:
                    await client.query(query)
        entries.append(raft.last_index - before)
    assert entries[0] <= 1, "one keepalive at most"
    assert 15 <= entries[1] <= 21


@pytest.mark.simulation(seed=1)
async def test_a_read_whose_tick_is_lost_is_answered_by_a_leader_whose_time_is_earlier(world: World) -> None:
    leader, second, stays = await start_members(world)
    client = await connect(world, stays)
    await trio.sleep(2.5)
    assert stays.replica is not None
    with pytest.MonkeyPatch.context() as losing:
        losing.setattr(stays.replica.intake, "propose", lambda items: None)
        read = await world.nursery.start(read_in_background, client)
        await trio.sleep(0.05)
        await restart(world, leader, second)
        await elect(world, second)
    with trio.fail_after(0.5):
        await read.wait()


async def read_in_background(client: SimulatedClient, task_status: trio.TaskStatus[trio.Event]) -> None:
    done = trio.Event()
    task_status.started(done)
    await client.query(ReadTime())
    done.set()
