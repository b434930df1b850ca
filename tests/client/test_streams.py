"""Tests clients over message streams: encoded frames, a choice of replica addresses, and following the leader."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import msgpack
import pytest
import trio
import trio.testing

from tauraft import errors
from tauraft.client.links.connector import Connector
from tauraft.client.links.remote import AddressHost
from tauraft.client.session import Session, State
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol import Hello, encode
from tauraft.server.replica import LeaderInfo, Suspension
from tauraft.server.service.command_service import CommandService
from tauraft.transport.memory import MemoryNetwork
from tauraft.transport.transport import MessageStream, PeerUnreachable, StreamClosed
from tests.server.service.memory_replica import Add, Count, MemoryReplica, S, Take, clock

NAMESPACE = "/raft/test"


class Net:
    def __init__(self) -> None:
        self.random = Random(3)
        self.network = MemoryNetwork(self.random)
        self.replica = MemoryReplica()
        self.services: dict[str, CommandService] = {}


def session_of(net: Net, ttl_s: float = 10, *, only_reads: bool = False) -> Callable[[Callable[[], None]], Session]:
    return lambda reschedule: Session(
        ttl_ns=int(ttl_s * S),
        clock=clock,
        random_bytes=net.random.randbytes,
        reschedule=reschedule,
        only_reads=only_reads,
    )


@asynccontextmanager
async def nodes(*names: str) -> AsyncIterator[Net]:
    """Run a command service at each of the given addresses, all in front of one replica."""
    net = Net()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(net.replica.run)
        for name in names:
            await nursery.start(_serve, net, name)
        yield net
        nursery.cancel_scope.cancel()


async def _serve(net: Net, name: str, task_status: Any) -> None:
    service = net.services[name] = CommandService(net.replica, clock, call=net.replica.call)

    async def handle(stream: MessageStream) -> None:
        await service.serve_stream(stream)

    async with net.network.transport(name) as transport, trio.open_nursery() as nursery:
        transport.serve(NAMESPACE, handle)
        nursery.start_soon(service.run)
        task_status.started()


@asynccontextmanager
async def client(net: Net, *addresses: str, only_reads: bool = False) -> AsyncIterator[Connector]:
    async with net.network.transport("client") as transport, trio.open_nursery() as nursery:
        host = AddressHost(transport, NAMESPACE, addresses, Random(0))
        connector = Connector(
            host.dialer, make_session=session_of(net, only_reads=only_reads), clock=clock, random=net.random,
            hello=Hello(1, "t", "h", 1),
        )  # fmt: skip
        nursery.start_soon(connector.run)
        yield connector
        nursery.cancel_scope.cancel()


async def answer(connector: Connector, command: Any, timeout_s: float = 10) -> bytes:
    ended = trio.Event()
    told: list[Any] = []

    def done(data: bytes | None, error: BaseException | None) -> None:
        told.extend((data, error))
        ended.set()

    connector.session.submit(
        encode_message(command), waits=None, timeout_ns=None, plain_timeout_ns=int(timeout_s * S), done=done
    )
    await ended.wait()
    if told[1] is not None:
        raise told[1]
    return bytes(told[0])


@pytest.mark.virtual_clock
async def test_a_client_finds_a_replica_that_answers_and_another_when_that_one_dies() -> None:
    async with nodes("A", "B") as net, client(net, "/memory/nobody", "/memory/A", "/memory/B") as connector:
        assert await answer(connector, Add("a")) == b"\x01"
        used = connector.session.replica
        assert used in ("A", "B")
        net.network.stop(used)
        assert await answer(connector, Add("a")) == b"\x02"
        assert connector.session.replica not in ("", used)
        assert connector.session.state is State.OPEN


@pytest.mark.virtual_clock
async def test_an_unconnected_client_reports_the_addresses_that_it_tried() -> None:
    async with nodes("A") as net, net.network.transport("client") as transport:
        host = AddressHost(transport, NAMESPACE, ["/memory/nobody"], Random(0))
        with pytest.raises(PeerUnreachable):
            await host.open(None)
        assert host.unavailable_reason == f"no node of {NAMESPACE} answers at /memory/nobody"
        host = AddressHost(transport, NAMESPACE, ["/memory/A"], Random(0))
        await host.open(None)
        assert host.unavailable_reason == ""


@pytest.mark.virtual_clock
async def test_a_client_skips_nodes_with_a_different_key() -> None:
    async with nodes("A", "X", "Y", "Z") as net:
        net.network.with_other_key |= {"X", "Y", "Z"}
        async with client(net, "/memory/X", "/memory/Y", "/memory/Z", "/memory/A") as connector:
            assert await answer(connector, Add("a")) == b"\x01"


@pytest.mark.virtual_clock
async def test_a_client_moves_to_the_leader_without_losing_a_command() -> None:
    async with nodes("A", "B") as net, client(net, "/memory/A") as connector:
        assert await answer(connector, Add("a")) == b"\x01"
        net.replica.leader = LeaderInfo("B", ("/memory/B",))
        for service in net.services.values():
            service.leader_changed(net.replica.leader)
        for expected in (b"\x02", b"\x03"):
            assert await answer(connector, Add("a")) == expected
        with trio.fail_after(5):
            while connector.session.replica != "B":
                await trio.sleep(0.05)
        assert await answer(connector, Add("a")) == b"\x04"


FULL = Suspension("the disk of this replica is full", serves_stale=True)


@pytest.mark.virtual_clock
async def test_a_replica_with_a_full_disk_serves_a_read_only_remote_client() -> None:
    async with nodes("A") as net, client(net, "/memory/A", only_reads=True) as connector:
        net.replica.suspension, net.replica.counts["a"] = FULL, 7
        told: list[Any] = []

        def done(data: bytes | None, error: BaseException | None) -> None:
            told.append(error if data is None else msgpack.unpackb(data))

        connector.session.ask(encode_message(Count("a")), consistency="stale", timeout_ns=10 * S, done=done)
        connector.session.call("status", {}, timeout_ns=10 * S, done=done)
        await trio.sleep(11)
        assert told == [7, {"method": "status"}]


class Knowing(MemoryReplica):
    """A replica that reports another member, B."""

    async def call(self, method: str, arguments: dict[str, Any]) -> Any:
        return [{"peer_id": "B", "addresses": ["/memory/B"]}]


@pytest.mark.virtual_clock
async def test_a_client_learns_other_members_from_a_replica_with_a_full_disk() -> None:
    async with nodes("B") as net, trio.open_nursery() as nursery:
        full = Net()
        full.network, full.replica = net.network, Knowing()
        full.replica.suspension, full.replica.leader = FULL, None
        await nursery.start(_serve, full, "A")
        async with client(net, "/memory/A") as connector:
            assert await answer(connector, Add("a")) == b"\x01"
        nursery.cancel_scope.cancel()


@pytest.mark.virtual_clock
async def test_a_client_that_every_replica_rejects_backs_off() -> None:
    async with nodes("A") as net, client(net, "/memory/A") as connector:
        net.replica.suspension = FULL
        dials, dial = 0, connector.dialer.dial

        async def counted(*given: Any) -> Any:
            nonlocal dials
            dials += 1
            return await dial(*given)

        connector.dialer.dial = counted  # type: ignore[method-assign]
        await trio.sleep(60)
        assert 20 < dials < 60
        assert "disk of this replica is full" in connector.session.why_not_served[1]


@pytest.mark.virtual_clock
async def test_a_malformed_frame_ends_that_link_only() -> None:
    async with nodes("A") as net, client(net, "/memory/A") as connector:
        assert await answer(connector, Add("a")) == b"\x01"
        async with net.network.transport("stranger") as transport:
            stream = await transport.connect(NAMESPACE, addresses=["/memory/A"])
            stream.send(b"\xff garbage")
            with pytest.raises(StreamClosed), trio.fail_after(10):
                while True:
                    await stream.receive()
        assert await answer(connector, Add("a")) == b"\x02"


@pytest.mark.virtual_clock
async def test_another_protocol_version_is_refused() -> None:
    async with nodes("A") as net, net.network.transport("old") as transport:
        stream = await transport.connect(NAMESPACE, addresses=["/memory/A"])
        stream.send(encode(Hello(99, "", "", 0)))
        with pytest.raises(StreamClosed), trio.fail_after(10):
            while True:
                await stream.receive()


@pytest.mark.virtual_clock
async def test_a_local_client_that_was_killed_loses_its_locks_at_once() -> None:
    net, ended = Net(), set[str]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(net.replica.run)
        service = CommandService(net.replica, clock, call=net.replica.call, has_ended=ended.__contains__)
        nursery.start_soon(service.run)
        async with net.network.transport("A") as transport:
            transport.serve(NAMESPACE, lambda stream: service.serve_stream(stream, presence="client"))
            async with client(net, "/memory/A") as connector:
                await answer(connector, Take("lock"))
            await trio.sleep(0.5)
            assert net.replica.held, "the link ended, but its process lives"
            ended.add("client")
            with trio.fail_after(1):
                while net.replica.held:
                    await trio.sleep(0.005)
        nursery.cancel_scope.cancel()


@pytest.mark.virtual_clock
async def test_a_command_without_a_reachable_node_is_unavailable_and_not_applied() -> None:
    async with nodes("A") as net, client(net, "/memory/nobody") as connector:
        with pytest.raises(errors.Unavailable) as caught:
            await answer(connector, Add("a"), timeout_s=3)
        assert caught.value.outcome == "not-applied"
