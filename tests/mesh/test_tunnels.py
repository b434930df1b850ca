"""Tunnels limit the resources of unauthenticated peers (strangers), and do not disturb the application's host."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from tauraft.limits import MAX_UNAUTHENTICATED, UNAUTHENTICATED_BYTES
from tauraft.testing.transport_suite import NAMESPACE, echo, receive_count
from tauraft.transport.libp2p.negotiation import read_exactly
from tauraft.transport.transport import PeerUnreachable
from tests.mesh.hosts import LOOPBACK, connect, stock_host
from tests.polling import until
from tests.transport.harnesses import private_key

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

PROTOCOL = "/test/1"


@pytest.fixture
def anyio_backend() -> str:
    return "trio"


def transport_on(host: Any, name: str, **options: Any) -> Any:
    from tauraft.server.mesh.transport import MeshTransport

    return MeshTransport(private_key(name), random=Random(name), host=host, encryption_keys=[bytes(32)], **options)


@asynccontextmanager
async def offered(serve: Any, **options: Any) -> AsyncIterator[tuple[Any, Any]]:
    """Offer ``serve`` on one host, and yield that host and another that is connected to it."""
    async with (
        stock_host("a") as a,
        stock_host("b", **options) as b,
        transport_on(a, "a") as transport,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(transport.offer, PROTOCOL, serve)
        await connect(b, a)
        yield a, b
        nursery.cancel_scope.cancel()


async def test_an_unauthenticated_stream_is_closed_at_its_byte_limit_and_keeps_its_answer() -> None:
    tunnels, received = [], []

    async def read_all(tunnel: Any) -> None:
        tunnels.append(tunnel)
        await tunnel.write(b"hello")
        while True:
            received.append(len(await tunnel.read(1_000)))

    async with offered(read_all) as (a, b):
        stream = await b.new_stream(a.get_id(), [PROTOCOL])
        await stream.write(bytes(4 * UNAUTHENTICATED_BYTES))
        assert await read_exactly(stream, 5) == b"hello"
        await until(lambda: tunnels[0].closed.is_set(), "the stream is cut off")
        assert UNAUTHENTICATED_BYTES - 1_000 <= sum(received) <= UNAUTHENTICATED_BYTES


async def test_unauthenticated_peers_share_a_limited_number_of_streams() -> None:
    tunnels = []

    async def hold(tunnel: Any) -> None:
        tunnels.append(tunnel)
        await trio.sleep_forever()

    async with offered(hold) as (a, b):
        for _ in range(MAX_UNAUTHENTICATED + 3):
            await b.new_stream(a.get_id(), [PROTOCOL])
        await until(lambda: len(tunnels) == MAX_UNAUTHENTICATED + 3, "all streams arrive")
        assert all(tunnel.closed.is_set() for tunnel in tunnels[:3])
        assert not tunnels[-1].closed.is_set()


async def test_a_peer_id_from_a_plaintext_connection_is_marked_and_a_failing_handler_spares_the_host() -> None:
    from libp2p.crypto.ed25519 import create_new_key_pair
    from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID, InsecureTransport

    async def answer_and_fail(tunnel: Any) -> None:
        await tunnel.write(bytes([tunnel.is_secured]))
        raise RuntimeError("a bug in a handler")

    plaintext = {PLAINTEXT_PROTOCOL_ID: InsecureTransport(create_new_key_pair(private_key("b")))}
    async with offered(answer_and_fail, sec_opt=plaintext) as (a, b), stock_host("c") as c:
        await connect(c, a)
        for host, is_secured in (b, False), (c, True):
            assert await (await host.new_stream(a.get_id(), [PROTOCOL])).read(1) == bytes([is_secured])


async def test_transports_that_close_under_traffic_leave_the_applications_streams_intact() -> None:
    async def application(stream: Any) -> None:
        while True:
            await stream.write(await stream.read(100))

    async def traffic(stream: Any) -> None:
        while True:
            stream.send(bytes(200_000))
            await stream.receive()

    random = Random(1)
    async with stock_host("a") as a, stock_host("b") as b, transport_on(a, "a") as server:
        from tauraft.server.mesh.host_loop import contained

        a.set_stream_handler(PROTOCOL, lambda stream: contained(application, stream))
        server.serve(NAMESPACE, echo)
        await connect(b, a)
        own = await b.new_stream(a.get_id(), [PROTOCOL])
        for _ in range(25):
            with trio.move_on_after(random.uniform(0, 0.06)):
                async with transport_on(b, "b") as client:
                    await traffic(await client.connect(NAMESPACE, peer_id=server.peer_id))
            await own.write(b"!")
            assert await own.read(1) == b"!"


async def test_a_host_survives_when_a_protocol_is_withdrawn_while_a_peer_negotiates_it(monkeypatch) -> None:
    from libp2p.network.stream.exceptions import StreamError
    from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator

    write = MultiselectCommunicator.write
    offering = trio.CancelScope()

    async def withdraw_while_accepting(communicator: Any, message: str) -> None:
        await write(communicator, message)
        if message == PROTOCOL and communicator.read_writer.muxed_conn.peer_id == b.get_id():
            offering.cancel()
            await until(lambda: PROTOCOL not in a.get_mux().get_protocols(), "the protocol is withdrawn")

    async def offer() -> None:
        with offering:
            await transport.offer(PROTOCOL, Mock())

    monkeypatch.setattr(MultiselectCommunicator, "write", withdraw_while_accepting)
    async with (
        stock_host("a") as a,
        stock_host("b") as b,
        transport_on(a, "a") as transport,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(offer)
        await connect(b, a)
        with pytest.raises(StreamError):
            await (await b.new_stream(a.get_id(), [PROTOCOL])).read(1)
        assert offering.cancel_called

        a.set_stream_handler("/other/1", lambda stream: stream.write(b"!"))
        assert await (await b.new_stream(a.get_id(), ["/other/1"])).read(1) == b"!"


async def test_a_peer_is_dialled_again_if_its_old_connection_is_silent(monkeypatch) -> None:
    monkeypatch.setattr("tauraft.server.mesh.dialer.UNRESPONSIVE_S", 0.5)
    async with stock_host("a") as a, stock_host("b") as lost, transport_on(a, "a") as transport:
        await connect(a, lost)
        lost.get_network().set_stream_handler(lambda stream: trio.sleep_forever())
        async with stock_host("b") as b, transport_on(b, "b") as returned:
            returned.serve(NAMESPACE, echo)
            with pytest.raises(PeerUnreachable):
                await transport.connect(NAMESPACE, addresses=returned.addresses)
            stream = await transport.connect(NAMESPACE, addresses=returned.addresses)
            stream.send(b"hello")
            assert await receive_count(stream, 1) == [b"hello"]


async def test_an_address_that_the_host_denies_is_not_dialled() -> None:
    from libp2p.network.config import ConnectionConfig

    async with (
        stock_host("a", connection_config=ConnectionConfig(deny_list=["127.0.0.1"])) as a,
        stock_host("b") as b,
        transport_on(a, "a") as transport,
    ):
        with pytest.raises(PeerUnreachable, match="deny list"):
            await transport.connect(NAMESPACE, addresses=[str(b.get_addrs()[0])])


async def test_strangers_on_the_built_in_libp2p_host_cannot_displace_a_member(monkeypatch) -> None:
    from libp2p.peer.id import ID
    from multiaddr import Multiaddr

    monkeypatch.setattr("tauraft.server.mesh.own_host.MAX_STRANGERS", 2)
    async with (
        transport_on(None, "a", listen=[LOOPBACK]) as node,
        stock_host("b") as b,
        transport_on(b, "b") as member,
        stock_host("c") as c,
        stock_host("d") as d,
        stock_host("e") as e,
    ):
        node.serve(NAMESPACE, echo)
        stream = await member.connect(NAMESPACE, addresses=node.addresses)
        for stranger in c, d, e:
            await stranger.get_network().dial_addr(Multiaddr(node.addresses[0]), ID.from_base58(node.peer_id))
        await until(lambda: not c.get_connected_peers(), "the oldest stranger is disconnected")
        stream.send(b"hello")
        assert await receive_count(stream, 1) == [b"hello"]


async def test_the_built_in_libp2p_host_does_not_count_closed_connections(monkeypatch) -> None:
    from libp2p.peer.id import ID
    from multiaddr import Multiaddr

    monkeypatch.setattr("tauraft.server.mesh.own_host.MAX_HOST_CONNECTIONS", 4)
    async with transport_on(None, "a", listen=[LOOPBACK]) as node, stock_host("b") as b:
        for _ in range(8):
            connection = await b.get_network().dial_addr(Multiaddr(node.addresses[0]), ID.from_base58(node.peer_id))
            await connection.close()


@pytest.mark.parametrize("excess", ["bytes", "streams"])
@pytest.mark.parametrize("dialler", ["peers", pytest.param("node", marks=pytest.mark.slow)])
async def test_the_built_in_libp2p_host_disconnects_a_flooding_stranger_but_not_a_member(
    excess: str, dialler: str, monkeypatch
) -> None:
    allowance_bytes = 512 << 10
    monkeypatch.setattr("tauraft.server.mesh.own_host.STRANGERS_BYTES", allowance_bytes)
    async with (
        transport_on(None, "a", listen=[LOOPBACK]) as node,
        stock_host("b") as b,
        transport_on(b, "b") as member,
        stock_host("c") as stranger,
    ):
        host = node._host.loop.host
        if dialler == "node":
            await connect(host, stranger)
            member.serve(NAMESPACE, echo)
            stream = await node.connect(NAMESPACE, addresses=member.addresses)
        else:
            await connect(stranger, host)
            node.serve(NAMESPACE, echo)
            stream = await member.connect(NAMESPACE, addresses=node.addresses)
        host.set_stream_handler(PROTOCOL, lambda stream: trio.sleep_forever())
        await until(lambda: stranger.get_network().get_connections(), "the stranger is connected")
        (connection,) = stranger.get_network().get_connections()
        unread = await stranger.new_stream(host.get_id(), [PROTOCOL])
        unread.muxed_stream.send_window = 1 << 30  # py-libp2p's receiver does not enforce the window
        with suppress(Exception):  # the connection may close at any point
            if excess == "bytes":
                await unread.write(bytes(2 * allowance_bytes))
            else:
                for _ in range(64):
                    await connection.new_stream()
        await until(lambda: connection.is_closed, "the stranger is disconnected")
        stream.send(bytes(2 * allowance_bytes))
        assert await receive_count(stream, 1) == [bytes(2 * allowance_bytes)]


async def test_the_ip_address_that_sent_most_on_open_connections_loses_one() -> None:
    from tauraft.server.mesh.strangers import StrangerTraffic

    traffic = StrangerTraffic(100)

    def received(ip: str, size_bytes: int) -> Any:
        connection = Mock(remote_address=(ip, size_bytes), closed=trio.Event())
        connection.close_now = connection.closed.set
        traffic.add(connection)
        traffic.charge(connection, size_bytes)
        return connection

    small, medium, gone = received("127.0.0.2", 30), received("127.0.0.2", 35), received("127.0.0.3", 34)
    newcomer = received("127.0.0.4", 1)
    gone.close_now()
    traffic.charge(newcomer, 34)
    assert not any(one.closed.is_set() for one in (small, medium, newcomer))
    traffic.charge(newcomer, 10)
    assert [one.closed.is_set() for one in (small, medium, newcomer)] == [False, True, False]
