"""Tests resting sessions: an idle session that holds nothing is renewed without log entries, and expires on time.

Covers: SAFETY 48.
"""

from __future__ import annotations

import pytest
import trio

from tauraft.commands import Put
from tauraft.limits import REST_NS
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World, run_world
from tauraft_primitives.locks.messages import Acquire, AwaitRecall, Release
from tests.simulator.test_idle import committed
from tests.simulator.test_quiescence import followers_of, isolate, replica_of, seconds_until

TTL_S = 3.0
LATE_S = 0.5  # allows for clock drift, and for the heartbeat that tells a follower that the session has ended


async def start(world: World, other_namespaces: int = 0) -> SimulatedNode:
    world.other_namespaces = other_namespaces
    world.start_all()
    return await world.wait_for_leader()


async def connect(world: World, home: SimulatedNode | None) -> SimulatedClient:
    client = await world.client(home=home, ttl_s=TTL_S, has_choice=True).__aenter__()
    await client.opened()
    return client


def exists(node: SimulatedNode, client: SimulatedClient) -> bool:
    return replica_of(node).machine.sessions.get(client.connector.session.id) is not None


def rests(node: SimulatedNode, client: SimulatedClient) -> bool:
    machine = replica_of(node).machine
    return client.connector.session.id in [session.id for session, _, _ in machine.sessions.resting(machine.now_ns)]


async def rest(world: World, home: SimulatedNode | None) -> SimulatedClient:
    """Return a client whose keepalives have been answered without the log for longer than its ttl."""
    client = await connect(world, home)
    await world.wait_until(lambda: all(rests(node, client) for node in world.nodes))
    await trio.sleep(TTL_S * (1 + world.random.random()))
    return client


def test_only_the_holder_of_a_lock_writes_keepalives_and_only_until_it_releases() -> None:
    async def story(world: World) -> None:
        leader = await start(world)
        holder, idler = [await connect(world, node) for node in followers_of(world, leader)]
        grant = await holder.submit(Acquire("lock"))
        world.nursery.start_soon(holder.submit, AwaitRecall(()), 3_600.0, True)  # as the handle of a lock does
        await trio.sleep(3 * TTL_S)
        assert (rests(leader, holder), rests(leader, idler)) == (False, True)
        await holder.submit(Release("lock", grant.token))
        await trio.sleep(2 * TTL_S)
        before = replica_of(leader).raft.commit
        await trio.sleep(3 * TTL_S)
        assert committed(leader, before)["entries"] == 0
        assert not holder.is_past_deadline
        assert not idler.is_past_deadline
        world.observe()

    run_world(1, story)


def test_a_rest_is_renewed_before_it_runs_out(monkeypatch: pytest.MonkeyPatch) -> None:
    short_ns = REST_NS // 100
    for module in ("machine.session_runner", "service.rests"):
        monkeypatch.setattr(f"tauraft.{module}.REST_NS", short_ns)

    async def story(world: World) -> None:
        leader = await start(world)
        client = await rest(world, leader)
        before = replica_of(leader).raft.commit
        await trio.sleep(3 * short_ns / 1e9)
        assert set(committed(leader, before)) == {"Rest", "entries"}
        assert exists(leader, client)
        assert not client.is_past_deadline

    run_world(2, story)


@pytest.mark.parametrize("other_namespaces", [0, 1])
@pytest.mark.parametrize("failure", ["client", "its follower", "its leader", "its link"])
def test_a_resting_session_ends_one_ttl_after_its_last_sign_of_life(failure: str, other_namespaces: int) -> None:
    async def story(world: World) -> None:
        leader = await start(world, other_namespaces)
        home, witness = followers_of(world, leader)
        home = leader if failure == "its leader" else home
        client = await rest(world, None if failure == "client" else home)
        if failure == "its link":
            isolate(world, home)
        else:
            client.kill()
            if failure != "client":
                await home.kill()
        assert TTL_S * 0.6 <= await seconds_until(world, lambda: not exists(witness, client)) <= TTL_S + LATE_S

    run_world(3, story)


@pytest.mark.parametrize("is_at_leader", [False, True])
@pytest.mark.parametrize("after_s", [0.1, 0.4, 0.7])
def test_a_resting_client_at_a_member_that_is_cut_off_learns_in_time_that_its_session_is_lost(
    is_at_leader: bool, after_s: float
) -> None:
    async def story(world: World) -> None:
        leader = await start(world)
        home = leader if is_at_leader else followers_of(world, leader)[0]
        client = await rest(world, home)
        await trio.sleep(after_s)
        isolate(world, home)
        await world.wait_until(lambda: client.is_lost, TTL_S + LATE_S)

    run_world(4, story)


def test_the_rest_of_a_dead_client_ends_after_a_restart_of_all_members() -> None:
    async def story(world: World) -> None:
        await start(world)
        client = await rest(world, None)
        client.kill()
        for node in world.nodes:
            await node.cut_power()
        leader = await start(world)
        await world.wait_until(lambda: exists(leader, client))
        assert await seconds_until(world, lambda: not exists(leader, client)) <= TTL_S + LATE_S

    run_world(5, story)


def test_a_resting_client_keeps_its_session_when_its_member_dies() -> None:
    async def story(world: World) -> None:
        leader = await start(world)
        client = await rest(world, None)
        await leader.kill()
        await trio.sleep(3 * TTL_S)
        assert not client.is_past_deadline
        await client.submit(Put("key", b"value"))

    run_world(6, story)


@pytest.mark.parametrize("seed", range(3))
def test_a_lock_acquired_after_a_rest_is_freed_after_the_holders_deadline_and_within_the_ttl(seed: int) -> None:
    async def story(world: World) -> None:
        leader = await start(world, 1)
        home = followers_of(world, leader)[0]
        rival, holder = await connect(world, leader), await rest(world, home)
        await holder.submit(Acquire("lock"))
        isolate(world, home)
        with trio.fail_after(TTL_S + LATE_S):
            await rival.submit(Acquire("lock"), waits=True)
        assert holder.is_past_deadline

    run_world(seed, story)


def test_no_session_rests_while_a_member_runs_an_older_release() -> None:
    async def story(world: World) -> None:
        world.nodes[0].newest_level = 2
        leader = await start(world)
        await connect(world, world.nodes[1])
        await trio.sleep(1)
        before = replica_of(leader).raft.commit
        await trio.sleep(3 * TTL_S)
        assert set(committed(leader, before)) == {"KeepAlive", "entries"}

    run_world(7, story)


def test_no_keepalive_is_answered_without_the_log_while_a_command_is_on_its_way(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(world: World) -> None:
        home = followers_of(world, await start(world))[0]
        client = await rest(world, home)
        monkeypatch.setattr(replica_of(home), "propose", lambda items: None)  # drops all forwarded commands
        deadline_ns = client.connector.session.deadline_ns
        with trio.move_on_after(TTL_S / 2):
            await client.submit(Acquire("lock"))
        assert client.connector.session.deadline_ns == deadline_ns

    run_world(8, story)
