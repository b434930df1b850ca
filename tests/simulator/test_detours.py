"""A node's local clients use other members while that node does not answer. Covers: SAFETY 97."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tauraft import errors
from tauraft.client.links.detour import Detour
from tauraft.facade.cluster import AsyncClient
from tauraft.keys import Rank
from tauraft.protocol import Call, Failed, Response
from tauraft.protocol.calls import ACT_FOR_NODE, HOST_SESSIONS, RELAY_CALLS
from tauraft.server.service import command_service
from tauraft.server.service.relay.calls import answer_relay_call
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.programs import Program
from tests.simulator.three_members import call, sessions, start_members


@asynccontextmanager
async def standby_of(node: SimulatedNode, ttl_s: float = 10) -> AsyncIterator[SimulatedClient]:
    node.world.has_detours = True
    async with node.world.client(host=node, ttl_s=ttl_s) as client:
        await client.opened()
        yield client


async def until_served_by(client: SimulatedClient, *nodes: SimulatedNode) -> None:
    def is_served() -> bool:
        attempt, session = client.connector.attempt, client.connector.session
        return attempt is not None and session.is_attached and attempt.peer_id in [node.peer_id for node in nodes]

    await nodes[0].world.wait_until(is_served, 10)


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize(("position", "ttl_s"), [(0, 10), (0, 5), (1, 2)])
@pytest.mark.simulation(seed=1)
async def test_a_session_outlasts_its_frozen_node_and_returns_to_it(world: World, position: int, ttl_s: float) -> None:
    here = (await start_members(world))[position]
    async with standby_of(here, ttl_s) as client:
        for _ in range(2):
            here.pause()
            await trio.sleep(ttl_s + 1)
            await client.submit(Put("away", b""))
            here.resume()
            await until_served_by(client, here)
        await client.submit(Put("back", b""))


@pytest.mark.simulation(seed=1)
async def test_a_long_ttl_does_not_delay_the_move(world: World) -> None:
    _, here, _ = await start_members(world)
    async with standby_of(here, 600) as client:
        here.pause()
        await client.submit(Put("key", b""), 5)


@pytest.mark.parametrize("ttl_s", [1, 10, 600])
@pytest.mark.simulation(seed=1)
async def test_a_healthy_node_never_wakes_the_detour(world: World, ttl_s: float) -> None:
    steps = []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            steps.append(task.name.endswith(Detour.run.__qualname__))

    _, here, _ = await start_members(world)
    trio.lowlevel.add_instrument(Steps())
    async with standby_of(here, ttl_s):
        await trio.sleep(11)
        assert sum(steps) == 1  # This is the start of the task.


@pytest.mark.simulation(seed=1)
async def test_a_moved_process_keeps_its_place(world: World) -> None:
    leader, here, _ = await start_members(world)
    async with standby_of(here) as client:
        here.pause()
        await until_served_by(client, leader)
        session = client.connector.session
        assert (session.place, session.replica) == ((here.peer_id, False), here.peer_id)


@pytest.mark.simulation(seed=1)
async def test_calls_about_the_own_node_never_reach_another_member(world: World) -> None:
    leader, here, _ = await start_members(world)
    async with standby_of(here, 60) as client, trio.open_nursery() as nursery:
        here.pause()
        await until_served_by(client, leader)
        assert len(await call(client, "members")) == 3
        with pytest.raises(errors.Unavailable, match="examine needs this host's node") as raised:
            await call(client, "examine")
        assert raised.value.outcome == "not-applied"

        async def thaw() -> None:
            await trio.sleep(1)
            here.resume()

        nursery.start_soon(thaw)
        assert (await call(client, "status"))["peer_id"] == here.peer_id


@pytest.mark.simulation(seed=1)
async def test_only_the_own_node_proves_the_death_of_a_moved_process(world: World) -> None:
    leader, here, _ = await start_members(world)
    async with standby_of(here, 60) as client:
        here.pause()
        await until_served_by(client, leader)
    await trio.sleep(3)
    assert client.connector.session.id in sessions(leader)
    here.resume()
    await world.wait_until(lambda: client.connector.session.id not in sessions(leader), 3)


@pytest.mark.simulation(seed=1)
async def test_a_session_that_is_opened_on_a_detour_belongs_to_the_own_node(world: World) -> None:
    leader, here, third = await start_members(world)
    async with standby_of(here, 3) as client:
        client.on_lost = client.connector.begin_next_session
        here.pause()
        third.pause()
        await world.wait_until(lambda: client.is_lost)
        third.resume()
        await until_served_by(client, leader, third)
        session = client.connector.session.id
        here.resume()
        await until_served_by(client, here)
        assert (
            here.replica is not None and here.replica.machine.sessions.presences(here.peer_id)[session] == client.name
        )


@pytest.mark.simulation(seed=1)
async def test_older_members_do_not_end_the_session(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_service, "RELAY_CALLS", RELAY_CALLS - {ACT_FOR_NODE})
    _, here, _ = await start_members(world)
    async with standby_of(here, 60) as client:
        here.pause()
        await trio.sleep(8)
        here.resume()
        await client.submit(Put("key", b""))


@pytest.mark.simulation(seed=1)
async def test_a_member_of_another_cluster_is_not_used(world: World) -> None:
    _, here, _ = await start_members(world)
    async with standby_of(here, 60) as client:
        assert client.connector.attempt is not None
        client.connector.attempt.cluster_id = b"another cluster"
        here.pause()
        with pytest.raises(errors.Unavailable):
            await client.submit(Put("key", b""), 8)


@pytest.mark.simulation(seed=1)
async def test_a_client_does_not_escape_the_hooks_of_its_frozen_node(world: World) -> None:
    here = world.nodes[0]
    here.authority = lambda *_: None
    await start_members(world)
    async with standby_of(here, 60) as client:
        here.pause()
        with pytest.raises(errors.Unavailable):
            await client.submit(Put("key", b""), 8)


@pytest.mark.parametrize("has_hooks", [True, False], ids=["hooks", "unknown-node"])
@pytest.mark.simulation(seed=1)
async def test_a_client_cannot_take_a_name_that_hooks_trust_or_that_no_node_has(world: World, has_hooks: bool) -> None:
    for node in world.nodes:
        node.authority = (lambda *_: None) if has_hooks else None
    _, here, _ = await start_members(world)
    async with world.client(has_choice=False) as client:
        await client.opened()
        with pytest.raises(errors.Refused, match="act for"):
            await call(client, ACT_FOR_NODE, node=here.peer_id if has_hooks else "http:alice", presence="")


@pytest.mark.simulation(seed=1)
async def test_a_session_that_is_closing_still_moves(world: World) -> None:
    leader, here, _ = await start_members(world)
    async with standby_of(here, 4) as client:
        here.pause()
        await trio.sleep(1)
        session = client.connector.session
        session.close(lambda: None)
        await world.wait_until(lambda: session.id not in sessions(leader), 2)


@pytest.mark.simulation(seed=1)
async def test_a_loss_on_a_detour_is_not_blamed_on_the_frozen_node(world: World) -> None:
    leader, here, third = await start_members(world)
    async with standby_of(here) as client:
        session = client.connector.session
        session._unavailable_reason = lambda: "process 7 is stopped"
        here.pause()
        await until_served_by(client, leader)
        with pytest.raises(errors.Unavailable, match="process 7 is stopped"):
            await call(client, "status")
        leader.pause()
        third.pause()
        await world.wait_until(lambda: client.is_lost)
        assert f"the node {leader.peer_id} does not answer" in session.why_lost().text


@pytest.mark.simulation(seed=1)
async def test_an_incident_is_reported_during_a_detour(world: World) -> None:
    leader, here, _ = await start_members(world)
    async with standby_of(here) as client:
        here.pause()
        await until_served_by(client, leader)
        await call(client, "report_incident", process="a", kind="stall", text="stalled", remedy="", age_ns=0)


@pytest.mark.simulation(seed=1)
async def test_a_standby_learns_the_address_of_a_member_that_starts_later(world: World) -> None:
    here, second, late = world.nodes
    here.start()
    second.start()
    await world.wait_for_leader()
    async with standby_of(here) as client:
        attempt = client.connector.attempt
        assert attempt is not None
        attempt.members = ()  # Simulated nodes know each other's addresses from the start.
        late.start()
        await world.wait_until(lambda: any(one.peer_id == late.peer_id and one.addresses for one in attempt.members))


@pytest.mark.simulation(seed=1)
async def test_a_watch_sees_background_commands_once_and_in_order_across_a_detour(world: World) -> None:
    _, here, _ = await start_members(world)
    keys = [f"key-{number}" for number in range(9)]

    async def main(cluster: AsyncClient, random: Random) -> None:
        async with cluster.kv.watch(prefix="key-") as watch:
            for first, change in ((0, here.pause), (3, here.resume), (6, lambda: None)):
                change()
                for key in keys[first : first + 3]:
                    cluster.submit_soon(Put(key, b""))
                for key in keys[first : first + 3]:
                    event: Any = await anext(watch)
                    assert event.key == key
                await trio.sleep(2)

    world.has_detours = True
    with trio.fail_after(20):
        await Program(world, Random(1), [10], world.client(host=here)).run(main)


def answer(end: Any, method: str, **arguments: Any) -> Response | Failed:
    return answer_relay_call(end, Call(1, method, arguments), lambda peer_id: {}, lambda session: None, "a".__eq__)


def caller(rank: Rank) -> Any:
    return SimpleNamespace(rank=rank, is_of_host=False, acts_for_node=False, peer_id="caller", presence="")


@pytest.mark.parametrize(
    ("rank", "node"),
    [(Rank.CLIENT, "a"), (Rank.OPERATOR, "a"), (Rank.MEMBER, ""), (Rank.MEMBER, "a" * 257), (Rank.MEMBER, 1)],
    ids=["client", "operator", "empty", "long", "number"],
)
def test_acting_for_a_node_needs_a_member_key_and_a_peer_id(rank: Rank, node: object) -> None:
    end = caller(rank)
    assert isinstance(answer(end, ACT_FOR_NODE, node=node, presence=""), Failed)
    assert end.peer_id == "caller"


def test_a_client_that_acts_for_a_node_cannot_close_the_sessions_of_that_node() -> None:
    end = caller(Rank.MEMBER)
    assert isinstance(answer(end, ACT_FOR_NODE, node="a", presence=""), Response)
    assert isinstance(answer(end, HOST_SESSIONS, close=(1,)), Failed)


@pytest.mark.simulation(seed=1)
async def test_a_process_leaves_in_time_for_its_shortest_ttl(world: World) -> None:
    _, here, _ = await start_members(world)
    world.has_detours = True
    lost = []

    async def hold_locks(cluster: AsyncClient, random: Random) -> None:
        holds = [await cluster.lock(str(ttl), ttl=ttl).acquire() for ttl in (60, 1)]
        await trio.sleep(0.5)
        here.pause()
        await trio.sleep(2)
        lost.extend(hold.lost.is_set() for hold in holds)
        here.resume()

    await Program(world, Random(1), [60], world.client(host=here)).run(hold_locks)
    assert lost == [False, False]
