"""Tests what happens to clients and their requests when a member begins to relay, or finds that it need not."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import NoReturn

import pytest
import trio
import trio.testing

from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol import PROBE, Ask, Hello, Response
from tauraft.server.service.command_service import CommandService
from tauraft.server.service.connections import LocalConnection
from tauraft.server.service.relay.link import RelayedLink
from tauraft.server.service.relay.route import READ_WITHIN, RETURN_AFTER, RelayRoute
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.kv.messages import Get, Put
from tests.server.service.memory_replica import Count, MemoryReplica, clock
from tests.server.service.recording_client import Heard
from tests.simulator.helpers import make_full, make_room, started


class SilentStream:
    """A stream to another host, from which nothing arrives."""

    peer_id, rank, is_local, is_closed = "elsewhere", Rank.MEMBER, False, False

    def send(self, frame: bytes) -> None:
        pass

    async def receive(self) -> NoReturn:
        await trio.sleep_forever()

    async def aclose(self) -> None:
        self.is_closed = True


async def fill_disk(world: World, node: SimulatedNode, client: SimulatedClient) -> None:
    """Make ``node`` fail to write a command of ``client``, whose answer nobody waits for."""
    make_full(node)
    client.connector.session.submit(
        encode_message(Put("large", bytes(200_000))),
        waits=False,
        timeout_ns=None,
        plain_timeout_ns=10**10,
        done=lambda *_: None,
    )
    await world.wait_until(lambda: node.replica is not None and node.replica.availability.suspension is not None, 5)


@pytest.mark.simulation(seed=1, replicas=2)
async def test_held_requests_are_served_if_the_member_recovers_before_it_finds_a_relay_target(world: World) -> None:
    """The other member is no relay target, because it has no majority without this one."""
    _, here = await started(world)
    async with world.client(host=here) as client:
        await client.opened()
        await fill_disk(world, here, client)
        make_room(here)
        assert await client.query(Get("missing"), timeout_s=5) is None


async def begin_relaying(world: World, leader: SimulatedNode, here: SimulatedNode) -> None:
    world.network.cut(leader.peer_id, here.peer_id)
    await world.wait_until(lambda: bool(here.replica.availability.relayed_through), 5)


@pytest.mark.simulation(seed=1)
async def test_a_client_on_another_host_stays_connected_when_relaying_begins(world: World) -> None:
    leader, here, _ = await started(world)
    stream = SilentStream()
    async with trio.open_nursery() as tasks:
        tasks.start_soon(here.service.serve_stream, stream)
        await begin_relaying(world, leader, here)
        await trio.sleep(0.1)
        assert tasks.child_tasks, "the stream is still being served"
        tasks.cancel_scope.cancel()


@pytest.mark.simulation(seed=1)
async def test_a_member_whose_disk_fills_during_its_probation_keeps_relaying(world: World) -> None:
    leader, here, _ = await started(world)
    await begin_relaying(world, leader, here)
    world.network.heal()
    await trio.sleep(RETURN_AFTER - 1)
    async with world.client(host=leader) as client:
        await client.opened()
        await fill_disk(world, here, client)
    for _ in range(int(10 * RETURN_AFTER)):
        assert here.replica.availability.relayed_through
        await trio.sleep(0.1)


@pytest.mark.parametrize(("read_s", "is_healthy"), [(0.5 * READ_WITHIN, True), (1.3 * READ_WITHIN, False)])
@pytest.mark.simulation(seed=1, replicas=2)
async def test_an_outage_ends_only_if_reads_are_confirmed_in_time(
    world: World, read_s: float, is_healthy: bool
) -> None:
    _, here = await started(world)
    ended = trio.Event()

    async def confirm(done: Callable[[int], object]) -> None:
        await trio.sleep(read_s)
        done(1)

    async def connect(member: str) -> NoReturn:
        raise OSError("unreachable")

    async with trio.open_nursery() as tasks:
        here.replica.intake.read_index = partial(tasks.start_soon, confirm)
        user = SimpleNamespace(no_route=lambda: None, outage_ended=ended.set)
        tasks.start_soon(RelayRoute(here.replica, connect, None).run, user)
        await trio.sleep(3 * read_s)
        tasks.cancel_scope.cancel()
    assert ended.is_set() == is_healthy


@pytest.mark.virtual_clock
async def test_closing_a_relayed_link_closes_its_stream_to_the_other_member(nursery: trio.Nursery) -> None:
    stream = SilentStream()

    async def connect() -> SilentStream:
        return stream

    end = SimpleNamespace(hello=Hello(1, "test", "host", 1), presence="", is_closed=True)
    link = RelayedLink(end, MemoryReplica(), connect)
    nursery.start_soon(link.run)
    link.send(PROBE)
    await trio.testing.wait_all_tasks_blocked()
    assert not stream.is_closed
    link.close()
    await trio.testing.wait_all_tasks_blocked()
    assert stream.is_closed


@pytest.mark.virtual_clock
async def test_an_idle_service_answers_the_requests_that_the_relay_hands_back(nursery: trio.Nursery) -> None:
    replica, heard = MemoryReplica(), Heard()
    service = CommandService(replica, clock, call=replica.call)
    nursery.start_soon(service.run)
    await trio.testing.wait_all_tasks_blocked()
    service.serve_here([(LocalConnection(service, heard, "A", ""), Ask(1, "stale", encode_message(Count("a")), 0))])
    await trio.testing.wait_all_tasks_blocked()
    assert [type(message) for message in heard.messages] == [Response]
