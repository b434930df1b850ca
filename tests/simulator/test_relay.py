"""A member that cannot serve relays the clients on its host through another member. Covers: SAFETY 5, 34, 43, 44."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.codecs.caller_types import types_of
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol import Call, Failed, Response
from tauraft.protocol.calls import HOST_SESSIONS, SET_PRESENCE
from tauraft.server.service import command_service
from tauraft.server.service.relay.calls import answer_relay_call
from tauraft.simulator.host_socket import serve_socket
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World, run_world
from tauraft.testing import SimulatedCluster
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.helpers import ask_stale, make_full, make_room
from tests.simulator.plugin_upgrades import Add, upgraded_without
from tests.simulator.three_members import call, sessions, start_members, watch

Story = Callable[[World, SimulatedNode, SimulatedNode, SimulatedNode], Awaitable[None]]


def play(story: Story, *, seed: int = 1, prepare: Callable[[World], object] = lambda world: None) -> None:
    """Run ``story(world, leader, here, third)`` on three running members."""

    async def whole(world: World) -> None:
        prepare(world)
        await story(world, *await start_members(world))

    run_world(seed, whole)


def through(node: SimulatedNode) -> str:
    return "" if node.replica is None else node.replica.availability.relayed_through


async def cut_from_leader(world: World, leader: SimulatedNode, here: SimulatedNode) -> None:
    world.network.cut(leader.peer_id, here.peer_id)
    await world.wait_until(lambda: bool(through(here)), 5)


FAULTS: dict[str, Callable[[World, SimulatedNode, SimulatedNode], object]] = {
    "link down": lambda world, leader, here: world.network.cut(leader.peer_id, here.peer_id),
    "sends nothing": lambda world, leader, here: world.network.cut(here.peer_id, leader.peer_id, both_ways=False),
    "hears nothing": lambda world, leader, here: world.network.cut(leader.peer_id, here.peer_id, both_ways=False),
    "full disk": lambda world, leader, here: make_full(here),
    "full disk of the leader": lambda world, leader, here: make_full(here),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    ["link down", "full disk of the leader"]
    + [pytest.param(fault, marks=pytest.mark.slow) for fault in ("sends nothing", "hears nothing", "full disk")],
)
@pytest.mark.simulation(seed=1)
async def test_sessions_survive_and_commands_run_once_as_relaying_starts_and_stops(world: World, fault: str) -> None:
    leader, here, _ = await start_members(world)
    here = leader if fault == "full disk of the leader" else here
    sums: list[int] = []
    revisions: list[int] = []

    async def work(client: SimulatedClient) -> None:
        for number in count():
            sums.append(await client.submit(Add("sum")))
            value = b"%d" % number + bytes(2_000)
            revisions.append(await client.submit(Put("key", value)))
            assert (await client.query(Get("key"))).value == value
            watched.read()
            await trio.sleep(0.5)

    async with world.client(home=here) as inside, world.client(host=here) as beside, trio.open_nursery() as tasks:
        await inside.opened()
        await beside.opened()
        watched = await watch(beside, "key")
        tasks.start_soon(work, inside)
        await trio.sleep(1)
        FAULTS[fault](world, leader, here)
        await world.wait_until(lambda: bool(through(here)), 20)
        before = len(sums)
        await trio.sleep(11)
        assert len(sums) > before + 15 and not watched.subscription.is_cut_off
        world.network.heal()
        make_room(here)
        await world.wait_until(lambda: not through(here), 15)
        await trio.sleep(1.25)
        tasks.cancel_scope.cancel()
        assert not inside.is_past_deadline and not beside.is_past_deadline
        watched.read()
    assert sums == list(range(1, len(sums) + 1))
    assert [frame.revision for frame in watched.seen][: len(revisions)] == revisions


@pytest.mark.slow
@pytest.mark.parametrize("waits_for", ["keepalive", "read", "command"])
@pytest.mark.simulation(seed=1)
async def test_any_unanswered_request_makes_a_lagging_member_relay(world: World, waits_for: str) -> None:
    leader, here, _ = await start_members(world)
    async with world.client(host=here, ttl_s=10 if waits_for == "keepalive" else 600) as client:
        await client.opened()
        await client.submit(Acquire("job"), waits=True)
        await trio.sleep(1)
        assert here.replica is not None
        here.replica.applying.apply = lambda entries: None  # type: ignore[method-assign]
        async with world.client(host=leader) as other:
            await other.submit(Put("key", b"1"))
        if waits_for == "read":
            assert await client.query(Get("key"), timeout_s=4) is not None
        elif waits_for == "command":
            await client.submit(Put("key", b"2"), timeout_s=4)
        else:
            await trio.sleep(12)
        assert through(here) and not client.is_past_deadline


@pytest.mark.simulation(seed=1)
async def test_a_member_relays_the_commands_of_a_plugin_that_it_lacks(world: World) -> None:
    here = world.nodes[0]
    await upgraded_without(world, here)
    here.start()
    await world.wait_until(lambda: here.replica is not None and here.replica.availability.stopped.is_set())
    async with world.client(host=here) as client:
        await client.submit(Add("new"))
        await client.submit(Put("key", b"1"))
        assert (await ask_stale(client, Get("key"))).value == b"1"
        for node in world.nodes[1:]:
            await node.kill()
        await world.wait_until(lambda: not through(here), 10)
        with pytest.raises(errors.NoLeader):
            await ask_stale(client, Get("key"))


def test_an_election_moves_no_client() -> None:
    async def story(world: World, leader: SimulatedNode, here: SimulatedNode, third: SimulatedNode) -> None:
        leader.pause()
        for _ in range(100):
            await trio.sleep(0.05)
            assert not through(here) and not through(third)
        assert world.leader is not leader

    for seed in range(3):
        play(story, seed=seed)


@pytest.mark.slow
@pytest.mark.simulation(seed=1)
async def test_the_delay_before_relaying_ends_grows_with_each_link_failure(world: World) -> None:
    leader, here, _ = await start_members(world)
    delays_s = []
    for _ in range(3):
        await cut_from_leader(world, leader, here)
        world.network.heal()
        healed_s = trio.current_time()
        await world.wait_until(lambda: not through(here))
        delays_s.append(trio.current_time() - healed_s)
    assert delays_s[0] >= 5 and all(later > 1.5 * earlier for earlier, later in pairwise(delays_s))


@pytest.mark.simulation(seed=1, replicas=5)
async def test_the_relay_switches_members_when_its_target_is_unreachable(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    here = next(node for node in world.nodes if node is not leader)
    async with world.client(host=here) as client:
        await client.submit(Acquire("job"), waits=True)
        await cut_from_leader(world, leader, here)
        first = through(here)
        await trio.sleep(2)
        world.network.cut(here.peer_id, first)
        await trio.sleep(10)
        assert through(here) not in ("", first) and not client.is_past_deadline


@pytest.mark.simulation(seed=1, replicas=5)
async def test_two_members_that_cannot_serve_do_not_relay_through_each_other(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    near, far, *majority = sorted(world.nodes, key=lambda node: node is leader)
    world.network.partition([far.peer_id], [node.peer_id for node in majority])
    await cut_from_leader(world, leader, near)
    await trio.sleep(5)
    assert through(near) not in ("", far.peer_id) and not through(far)


@pytest.mark.simulation(seed=1)
async def test_a_removed_member_relays_nothing(world: World) -> None:
    leader, here, _ = await start_members(world)
    await cut_from_leader(world, leader, here)
    await leader.administration.call("remove_server", {"peer_id": here.peer_id})
    await world.wait_until(lambda: not through(here), 5)


@pytest.mark.simulation(seed=1)
async def test_the_status_and_stale_reads_come_from_the_member_itself_unless_the_client_has_seen_more(
    world: World,
) -> None:
    leader, here, third = await start_members(world)
    async with world.client(host=here) as client:
        await client.submit(Put("key", b"old"))
        await cut_from_leader(world, leader, here)
        await client.submit(Put("key", b"new"))
        assert (await ask_stale(client, Get("key"))).value == b"new"
        status = await call(client, "status")
        assert status["peer_id"] == here.peer_id
        assert any(f"forwards their requests to {third.peer_id}" in warning for warning in status["warnings"])
        client.connector.session.seen_index = 0
        assert (await ask_stale(client, Get("key"))).value == b"old"
        await call(client, "transfer_leadership", to=third.peer_id)
        assert world.leader is third


@pytest.mark.simulation(seed=1)
async def test_a_relayed_client_gets_an_up_to_date_backup(world: World) -> None:
    leader, here, third = await start_members(world)
    await cut_from_leader(world, leader, here)
    async with world.client(host=here) as client:
        await client.opened()
        backup = await call(client, "begin_backup")
        assert backup["peer_id"] == third.peer_id
        assert await call(client, "read_backup", id=backup["id"], offset=0, peer_id=backup["peer_id"])


def test_waiting_for_a_leader_returns_the_one_that_the_relay_reaches() -> None:
    with SimulatedCluster(seed=1) as cluster:
        cluster.advance(1)
        world, number = cluster.world, cluster.leader
        leader, here, _ = sorted(world.nodes, key=lambda node: node.number != number)

        async def cut() -> None:
            world.network.node(here.peer_id).serve(world.namespace, partial(serve_socket, here.service))  # type: ignore[union-attr]
            world.network.cut(leader.peer_id, here.peer_id)

        cluster._do(cut)
        cluster.advance(4)
        client = cluster.client(here.number)
        assert client.status().leader is None
        assert client.wait_for_leader(timeout=1).peer_id == leader.peer_id


def test_the_hooks_of_both_members_authorize_a_relayed_client_under_its_own_identity() -> None:
    asked: set[tuple[str, Rank]] = set()

    def prepare(world: World) -> None:
        def authority(node: SimulatedNode) -> Callable[..., errors.Refused | None]:
            def refusal(peer_id: str, rank: Rank, action: str, names: object = None) -> errors.Refused | None:
                asked.add((peer_id, rank))
                is_refused = (peer_id == node.peer_id) != (action == "submit:acme.tally/Add")
                return errors.Refused("not-authorized", f"refused by {node.peer_id}") if is_refused else None

            return refusal

        for node in world.nodes:
            node.authority = authority(node)

    class Unknown(Command[None], fsm="acme.unknown"):
        pass

    async def story(world: World, leader: SimulatedNode, here: SimulatedNode, third: SimulatedNode) -> None:
        await cut_from_leader(world, leader, here)
        async with world.client(host=here) as client:
            await client.opened()
            for request in (
                lambda: client.submit(Put("key", b"1")),
                lambda: client.query(Get("key")),
                lambda: watch(client, "key"),
                lambda: call(client, "transfer_leadership", to=third.peer_id),
            ):
                with pytest.raises(errors.Refused, match=here.peer_id):
                    await request()
            with pytest.raises(errors.Refused, match=third.peer_id):
                await client.submit(Add("sum"))
            # The client's own member must reject a command that its hooks cannot inspect.
            world.network.cut(here.peer_id, third.peer_id)
            with pytest.raises(errors.InvalidCommand):
                await client.submit(dataclass(frozen=True)(Unknown)(), timeout_s=0.5)
        assert asked == {(here.peer_id, Rank.MEMBER)}

    play(story, prepare=prepare)


@pytest.mark.slow
@pytest.mark.parametrize("opened", ["before", "during"])
@pytest.mark.parametrize("dies", ["during", "after"])
@pytest.mark.simulation(seed=1)
async def test_the_session_of_a_dead_process_ends_long_before_its_ttl(world: World, opened: str, dies: str) -> None:
    leader, here, _ = await start_members(world)
    if opened == "during":
        await cut_from_leader(world, leader, here)
    async with world.client(host=here, ttl_s=600) as client, world.client(host=here, ttl_s=600) as bystander:
        await client.opened()
        await bystander.opened()
        await cut_from_leader(world, leader, here)
        await trio.sleep(1)
        if dies == "after":
            world.network.cut(client.name, here.peer_id)  # The client never reconnects to its own member.
            world.network.heal(leader.peer_id, here.peer_id)
            await world.wait_until(lambda: not through(here))
        client.kill()
        await world.wait_until(lambda: sessions(leader) == {bystander.connector.session.id}, 1.5)


@pytest.mark.simulation(seed=1)
async def test_a_process_that_restarts_behind_a_broken_link_finds_its_old_lock_free(world: World) -> None:
    leader, here, _ = await start_members(world)
    async with world.client(home=here, ttl_s=600) as client:
        await client.submit(Acquire("job"), waits=True)
    world.network.cut(leader.peer_id, here.peer_id)
    await here.kill()
    here.start()
    async with world.client(home=here) as client:
        await client.submit(Acquire("job", patience=0.0), waits=True)


def test_a_member_without_the_relay_calls_still_serves_relayed_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_service, "RELAY_CALLS", frozenset())

    async def story(world: World, leader: SimulatedNode, here: SimulatedNode, third: SimulatedNode) -> None:
        await cut_from_leader(world, leader, here)
        async with world.client(host=here) as client:
            assert await client.submit(Add("sum")) == 1

    play(story)


@pytest.mark.parametrize(
    ("rank", "method", "arguments", "closes"),
    [
        (Rank.MEMBER, HOST_SESSIONS, {"close": (1, 2)}, [1]),
        (Rank.OPERATOR, HOST_SESSIONS, {"close": (1,)}, None),
        (Rank.CLIENT, SET_PRESENCE, {"presence": "a"}, None),
        (Rank.MEMBER, HOST_SESSIONS, {"close": ({},)}, None),
        (Rank.MEMBER, SET_PRESENCE, {"presence": "a" * 1_000}, None),
    ],
)
def test_only_a_member_may_close_relayed_sessions_and_only_its_own(
    rank: Rank, method: str, arguments: dict[str, Any], closes: list[int] | None
) -> None:
    end: Any = SimpleNamespace(rank=rank, is_of_host=False, acts_for_node=False, peer_id="caller", presence="")
    closed: list[int] = []
    presences = {"caller": {1: "a"}, "other": {2: "b"}}
    answer = answer_relay_call(
        end, Call(1, method, arguments), presences.__getitem__, closed.append, lambda node: False
    )
    assert isinstance(answer, Failed if closes is None else Response)
    assert (closed, end.presence) == (closes or [], "")


@pytest.mark.simulation(seed=1)
async def test_types_are_compared_for_relayed_commands_and_for_local_stale_reads(world: World) -> None:
    @dataclass(frozen=True)
    class OtherAdd(Command[str], fsm=Add.fsm, tag=Add.tag):
        name: str

    leader, here, _ = await start_members(world)
    await cut_from_leader(world, leader, here)
    async with world.client(home=here) as client:
        told: list[BaseException | None] = []
        payload, types, session = encode_message(OtherAdd("sum")), types_of(OtherAdd), client.connector.session
        session.ask(payload, consistency="stale", timeout_ns=10**10, done=lambda _, e: told.append(e), types=types)
        session.submit(
            payload,
            waits=False,
            timeout_ns=None,
            plain_timeout_ns=10**10,
            done=lambda _, e: told.append(e),
            types=types,
        )
        await world.wait_until(lambda: len(told) == 2, 5)
        assert through(here)
        assert all("was int and is now str" in str(error) for error in told)
