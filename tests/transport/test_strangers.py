"""Tests the limits on unauthenticated peers, which are called *strangers* (SAFETY 42).

A stranger's input can close only its own connection, and the resources that it holds cannot lock others out.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.errors import WrongKey
from tauraft.limits import MAX_UNAUTHENTICATED, UNAUTHENTICATED_BYTES, UNAUTHENTICATED_STREAMS
from tauraft.testing.transport_suite import NAMESPACE, RecordingSink, echo, receive_count
from tauraft.transport.libp2p import address_book, guarded_tcp, muxer
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.libp2p.carrier_stream import Kind
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.libp2p.negotiation import is_accepted, propose
from tauraft.transport.libp2p.transport import Libp2pTransport
from tauraft.transport.peer_log import LINES_A_MINUTE, PeerLog
from tauraft.transport.sockets import Pace, accept_each, origin_of
from tauraft.transport.transport import (
    MessageStream,
    PeerUnreachable,
    StreamClosed,
    StreamOverloaded,
    Transport,
)
from tauraft.util.addresses import split_address
from tests.polling import until
from tests.transport.harnesses import Libp2pHarness, private_key
from tests.transport.probes import KEY, answers, carriers_of, descriptors


def line(text: bytes) -> bytes:
    """Encode ``text`` as a multistream-select message. It must be short enough for a one-byte length."""
    return bytes([len(text) + 1]) + text + b"\n"


WORDS = {
    "a protocol that is no text": line(b"/multistream/1.0.0") + line(b"\xff\xfe\xfd"),
    "a greeting that is no text": line(b"\xff\xfe\xfd"),
    "an empty line": line(b"/multistream/1.0.0") + line(b""),
    "a line of 2^63 bytes": b"\xff" * 8 + b"\x7f",
    "a length without end": b"\xff" * 12,
}


@asynccontextmanager
async def stranger_at(node: Transport) -> AsyncIterator[Carrier]:
    """Connect to ``node`` without a key, and yield the carrier. Raise ``WrongKey`` if the node has a key."""
    host = PeerHost(os.urandom(32), ())
    await host.start()
    try:
        await host.dial(node.peer_id, split_address(node.addresses[0])[0])
        yield host.muxer.to(node.peer_id)[0]
    finally:
        await host.stop()


@asynccontextmanager
async def node_and_client(*keys: bytes) -> AsyncIterator[tuple[Transport, Transport]]:
    """Start a node that serves ``echo``, and a client, both with ``keys``.

    A stranger gets furthest if there are no keys: it can connect, and stays a stranger until a namespace admits it.
    """
    harness = Libp2pHarness(encryption_keys=keys)
    async with harness.start("node") as node, harness.start("client") as client:
        node.serve(NAMESPACE, echo)
        yield node, client


async def until_end(stream: Any, patience_s: float = 5.0) -> None:
    with trio.fail_after(patience_s), suppress(StreamClosed):
        while await stream.read(100):
            pass


def port_of(node: Transport) -> tuple[str, int]:
    return "127.0.0.1", int(node.addresses[0].split("/")[4])


@pytest.mark.slow
@pytest.mark.parametrize("what", WORDS)
async def test_garbage_on_a_stream_closes_it_and_the_node_keeps_serving(what: str) -> None:
    async with node_and_client() as (node, client):
        async with stranger_at(node) as muxed:
            stream = muxed.open_stream()
            await stream.write(WORDS[what])
            await until_end(stream)
        await answers(client, node)


@pytest.mark.parametrize(
    "what",
    [*WORDS.values(), bytes(64), Random(1).randbytes(64), line(b"/multistream/1.0.0") + line(b"/noise") + bytes(64)],
)
async def test_garbage_on_a_connection_closes_it_and_the_node_keeps_serving(what: bytes) -> None:
    async with node_and_client(KEY) as (node, client):
        with socket.create_connection(port_of(node)) as sock:
            sock.sendall(what)
            sock.shutdown(socket.SHUT_WR)
            sock.setblocking(False)
            await until(lambda: has_ended(sock), "it is closed")
        await answers(client, node)


def test_a_flood_of_protocol_proposals_is_cut_off_early(caplog: pytest.LogCaptureFixture) -> None:
    """Each proposal costs the peer only two bytes, and the node answers it without yielding to other tasks.

    The refusal is not logged at INFO level, because a starting peer also proposes namespaces that are not served yet.
    """
    proposals = line(b"/multistream/1.0.0") + 20_000 * line(b"")

    async def refusals(read: Callable[[int], Awaitable[bytes]]) -> int:
        said = b""
        with trio.fail_after(5), suppress(StreamClosed, trio.BrokenResourceError):
            while more := await read(1_000):
                said += more
        return said.count(line(b"na"))

    async def story() -> None:
        async with node_and_client() as (node, client):
            async with await trio.open_tcp_stream(*port_of(node)) as connection:
                await connection.send_all(proposals)
                assert await refusals(connection.receive_some) < 100
            async with stranger_at(node) as carrier:
                stream = carrier.open_stream()
                await stream.write(proposals)
                assert await refusals(stream.read) < 100
            await answers(client, node)

    with caplog.at_level(logging.INFO, "tauraft.transport.libp2p"):
        trio.run(story)
    assert "a stream from" not in caplog.text


async def test_a_failing_handler_closes_only_its_own_stream() -> None:
    async with node_and_client() as (node, client):

        async def fails(stream: object) -> None:
            raise ValueError("what a peer sent was not foreseen")

        node._host.accept("/test/fails", fails)  # type: ignore[attr-defined]
        async with stranger_at(node) as carrier:
            stream = carrier.open_stream()
            await propose(stream, "/test/fails")
            await until_end(stream)
            assert not carrier.end_reason
        await answers(client, node)


@pytest.mark.usefixtures("no_time_limit")
async def test_an_unauthenticated_peer_that_sends_too_much_is_disconnected() -> None:
    """Flow control alone is not enough, because a stranger can ignore its credit and the node buffers what it sends."""
    async with node_and_client() as (node, client):
        async with stranger_at(node) as muxed:
            await say_much(muxed)
        await answers(client, node)


async def test_a_dialled_unauthenticated_peer_that_sends_too_much_is_disconnected() -> None:
    """A stranger may be listening at the former address of a member."""
    async with node_and_client() as (node, client):
        host = PeerHost(os.urandom(32), ["/ip4/127.0.0.1/tcp/0"])
        await host.start()
        with pytest.raises(PeerUnreachable):
            await node.connect(NAMESPACE, peer_id=host.peer_id, addresses=host.listen_addresses())
        (carrier,) = host.muxer.carriers()
        await say_much(carrier)
        await host.stop()
        await answers(client, node)


async def say_much(muxed: Carrier) -> None:
    for _ in range(8):
        with suppress(PeerUnreachable, StreamClosed):
            stream = muxed.open_stream()
            await stream.write(bytes(UNAUTHENTICATED_BYTES // 4))
    with trio.fail_after(5):  # a stranger that is merely silent is disconnected only after 10 s
        while not muxed.end_reason:
            await trio.sleep(0.01)


@pytest.mark.parametrize("kind", [Kind.MESSAGE, Kind.PART], ids=["whole frames", "halves of frames"])
async def test_an_authenticated_peer_over_the_unread_limit_is_disconnected_and_others_are_served(
    kind: Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer is disconnected even though it stays within its flow control credit."""
    monkeypatch.setattr(muxer, "MAX_UNREAD_BYTES", 6 << 20)

    async def never_read(stream: MessageStream) -> None:
        await trio.sleep_forever()

    async with node_and_client(KEY) as (node, client):
        node.serve("/raft/deaf", never_read)
        await answers(client, node)
        async with Libp2pHarness(encryption_keys=[KEY]).start("greedy") as greedy:
            streams = [await greedy.connect("/raft/deaf", addresses=node.addresses) for _ in range(8)]
            (carrier,) = carriers_of(greedy)
            for stream in streams:
                for _ in range(16):
                    carrier.add(stream._stream.number, kind, bytes(60_000))  # type: ignore[attr-defined]
            carrier.flush()
            with trio.fail_after(5):
                while not carrier.end_reason:
                    await trio.sleep(0.01)
        await answers(client, node)


async def test_unsent_bytes_for_a_stalled_client_are_bounded_across_its_streams(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    most = 16 << 20
    monkeypatch.setattr(muxer, "MAX_UNSENT_BYTES", most)

    async def give(stream: MessageStream) -> None:
        with suppress(StreamOverloaded):
            while True:
                stream.send(bytes(100_000))
        await trio.sleep_forever()

    async with node_and_client(KEY) as (node, client), Libp2pHarness(encryption_keys=[KEY]).start("deaf") as deaf:
        node.serve("/raft/giving", give)
        for _ in range(8):
            await deaf.connect("/raft/giving", addresses=node.addresses)
        await trio.testing.wait_all_tasks_blocked()
        assert sum(carrier.unsent_bytes for carrier in carriers_of(node)) <= most
        large = await client.connect(NAMESPACE, addresses=node.addresses)
        large.send(bytes(5_000_000))
        assert await receive_count(large, 1) == [bytes(5_000_000)], "others get theirs"


async def test_a_replication_backlog_does_not_block_answers_to_the_same_peer() -> None:
    """A slow member has a replication backlog, and an application in its process is a client of this node."""
    async with node_and_client(KEY) as (node, member):
        served: list[MessageStream] = []

        async def keep(stream: MessageStream) -> None:
            served.append(stream)
            await trio.sleep_forever()

        node.serve("/raft/served", keep)
        await member.connect("/raft/served", addresses=node.addresses)
        member.open_channel(NAMESPACE, RecordingSink()).set_members({node.peer_id: node.addresses})
        channel = node.open_channel(NAMESPACE, RecordingSink())
        channel.set_members({member.peer_id: member.addresses})
        await until(lambda: bool(served) and channel.is_connected(member.peer_id), "both are there")
        for _ in range(4):
            assert channel.send(member.peer_id, bytes(6 << 20))
        served[0].send(b"an answer")


async def test_an_unauthenticated_peer_gets_few_streams_and_an_admitted_client_many() -> None:
    async with node_and_client() as (node, client):
        async with stranger_at(node) as muxed:
            streams = [muxed.open_stream() for _ in range(UNAUTHENTICATED_STREAMS + 1)]
            for stream in streams:
                await stream.write(line(b"/multistream/1.0.0"))
            await until_end(streams[-1], patience_s=1.5)  # the other streams time out only after 2 s
        open_ones = [
            await client.connect(NAMESPACE, addresses=node.addresses) for _ in range(3 * UNAUTHENTICATED_STREAMS)
        ]
        for number, stream in enumerate(open_ones):
            stream.send(b"%d" % number)
            assert await receive_count(stream, 1) == [b"%d" % number]


async def test_a_node_with_a_key_refuses_a_peer_without_one() -> None:
    async with node_and_client(KEY) as (node, client):
        with pytest.raises(WrongKey):
            async with stranger_at(node):
                pass
        assert not node.connected_peers()
        await answers(client, node)


@pytest.mark.usefixtures("many_descriptors")
async def test_silent_connections_are_closed_and_do_not_block_other_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guarded_tcp, "UNAUTHENTICATED_S", 0.5)
    async with node_and_client(KEY) as (node, client):
        known = await client.connect(NAMESPACE, addresses=node.addresses)
        mute = [socket.create_connection(port_of(node)) for _ in range(MAX_UNAUTHENTICATED + 8)]
        for sock in mute:
            sock.setblocking(False)
        async with Libp2pHarness(encryption_keys=[KEY]).start("newcomer") as newcomer:
            await answers(newcomer, node)

        def are_closed() -> bool:
            return all(has_ended(sock) for sock in mute)

        await until(are_closed, "they are given up")
        known.send(b"still here")
        assert await receive_count(known, 1) == [b"still here"], "who is known stays"
        for sock in mute:
            sock.close()


@pytest.fixture
def no_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the time limit on strangers, which would close their connections in place of the limit under test."""
    monkeypatch.setattr(guarded_tcp, "UNAUTHENTICATED_S", 3_600)


@pytest.mark.usefixtures("no_time_limit", "many_descriptors")
async def test_the_oldest_unauthenticated_connections_are_closed_at_the_limit() -> None:
    async with node_and_client(KEY) as (node, _):
        mute = [socket.create_connection(port_of(node)) for _ in range(MAX_UNAUTHENTICATED + 8)]
        for sock in mute:
            sock.setblocking(False)
        await until(lambda: all(map(has_ended, mute[:8])), "the first are closed at once", timeout_s=10)
        assert not any(map(has_ended, mute[8:]))
        for sock in mute:
            sock.close()


@pytest.mark.usefixtures("no_time_limit", "many_descriptors")
async def test_a_connection_flood_evicts_only_connections_of_its_own_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a flood of connections would evict every distant peer before it could finish its handshake."""
    async with node_and_client(KEY) as (node, _):
        if sys.platform == "linux":
            far = socket.create_connection(port_of(node), source_address=("127.0.0.2", 0))
        else:  # there is only one loopback address, so the first connection is given another
            first = iter(["127.0.0.2"])
            monkeypatch.setattr(guarded_tcp, "origin_of", lambda address: origin_of(next(first, address)))
            far = socket.create_connection(port_of(node))
        flood = []
        for _ in range(2 * MAX_UNAUTHENTICATED):
            await trio.lowlevel.checkpoint()  # the listener's backlog may not hold them all
            flood.append(socket.create_connection(port_of(node)))
        for sock in (far, *flood):
            sock.setblocking(False)
        await until(lambda: all(map(has_ended, flood[:MAX_UNAUTHENTICATED])), "his own make way")
        assert not has_ended(far)
        for sock in (far, *flood):
            sock.close()


def test_origin_of_groups_an_ipv6_subnet_and_unwraps_mapped_ipv4_addresses() -> None:
    assert origin_of("2001:db8::1") == origin_of("2001:db8::ffff:2") != origin_of("2001:db8:0:1::1")
    assert origin_of("fe80::1%eth0") == origin_of("fe80::2%eth0")
    assert origin_of("10.0.0.1") == origin_of("::ffff:10.0.0.1") != origin_of("::ffff:10.0.0.2")


@pytest.mark.slow
async def test_unauthenticated_handshakes_are_rate_limited_without_delaying_key_holders(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A handshake costs the node milliseconds of CPU time, and costs a stranger almost nothing."""
    monkeypatch.setattr(guarded_tcp, "HANDSHAKES_PER_S", 0.1)
    monkeypatch.setattr(guarded_tcp, "HANDSHAKES_AT_ONCE", 1)
    async with node_and_client(KEY) as (node, client):
        with pytest.raises(WrongKey):
            async with stranger_at(node):
                pass
        with pytest.raises(PeerUnreachable, match="did not answer"):
            async with stranger_at(node):
                pass
        await answers(client, node)


@pytest.mark.virtual_clock
async def test_pace_allows_a_burst_then_its_rate_and_ignores_cancelled_waiters() -> None:
    pace, began, moments = Pace(per_s=10, at_once=3), trio.current_time(), list[float]()

    async def one() -> None:
        await pace.wait()
        moments.append(round(trio.current_time() - began, 3))

    for _ in range(3):
        await one()
    with trio.move_on_after(0.05):
        async with trio.open_nursery() as impatient:
            for _ in range(20):
                impatient.start_soon(pace.wait)
    for _ in range(2):
        await one()
    assert moments == [0, 0, 0, 0.1, 0.2]
    await trio.sleep(10)
    for _ in range(4):
        await one()
    assert moments[5:] == [10.2, 10.2, 10.2, 10.3]


def has_ended(sock: socket.socket) -> bool:
    try:
        return sock.recv(4096) == b"" or has_ended(sock)
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


async def test_a_full_backlog_is_accepted_one_connection_in_each_pass_of_the_loop() -> None:
    """Otherwise the handshakes of many new clients would delay the renewals of the connected ones."""
    taken: list[socket.socket] = []
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    calls = [socket.create_connection(listener.getsockname()) for _ in range(30)]
    accepted_in_pass = []
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept_each, listener, taken.append)
            while (before := len(taken)) < len(calls):
                await trio.lowlevel.checkpoint()
                accepted_in_pass.append(len(taken) - before)
            nursery.cancel_scope.cancel()
    for sock in (*taken, *calls):
        sock.close()
    # trio runs the tasks of a pass in random order, so the listener may run twice between two turns of this task.
    assert max(accepted_in_pass) <= 2


async def test_connections_wait_for_a_free_descriptor_and_never_use_the_reserved_ones() -> None:
    taken: list[socket.socket] = []
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept_each, listener, taken.append)
        calls = [socket.socket() for _ in range(3)]
        first_free = os.dup(0)
        os.close(first_free)
        with descriptors(first_free):
            calls[0].connect(listener.getsockname())
            await trio.sleep(0.05)
            assert not taken, "there is no descriptor for it"
        await until(lambda: len(taken) == 1, "it waited")
        with descriptors(first_free + 8):
            calls[1].connect(listener.getsockname())
            with trio.fail_after(5):
                await trio.lowlevel.wait_readable(calls[1])
            assert calls[1].recv(1) == b"", "refused, though there are some left"
        calls[2].connect(listener.getsockname())
        await until(lambda: len(taken) == 2, "the next is taken")
        nursery.cancel_scope.cancel()
    for sock in (*taken, *calls):
        sock.close()


def test_an_invalid_peer_id_or_address_is_unreachable_and_logs_no_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    nobody = "a peer that somebody made up"

    async def story() -> None:
        async with node_and_client() as (node, client):
            client.learn(nobody, node.addresses)
            for peer_id, addresses in (
                (nobody, ()),
                (None, ["/dns/nowhere"]),
                (None, [f"/dns/{'x' * 64}.internal/tcp/1"]),
            ):
                with pytest.raises(PeerUnreachable):
                    await client.connect(NAMESPACE, peer_id=peer_id, addresses=addresses)
            channel = client.open_channel(NAMESPACE, RecordingSink())
            channel.set_members({nobody: ()})
            await trio.testing.wait_all_tasks_blocked()
            await answers(client, node)

    trio.run(story)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_invalid_addresses_that_a_peer_advertises_are_ignored() -> None:
    class Talker(Libp2pTransport):
        addresses = ("", "/ip4/x/tcp/1", "/ip4/10.0.0.1/tcp/1", "/dns/a b/tcp/1", "nonsense")  # type: ignore[assignment]

    async with (
        Libp2pHarness(encryption_keys=[KEY]).start("node") as node,
        Talker(private_key("talker"), random=Random(1), encryption_keys=[KEY]) as talker,
    ):
        node.serve(NAMESPACE, echo)
        await answers(talker, node)
        assert node.known_addresses(talker.peer_id) == (f"/ip4/10.0.0.1/tcp/1/p2p/{talker.peer_id}",)


async def test_libp2p_identify_and_ping_are_not_served() -> None:
    """Serving libp2p's identify and ping protocols would let any peer send input to the node and use its memory."""
    async with node_and_client() as (node, _), stranger_at(node) as carrier:
        for protocol in ("/ipfs/id/1.0.0", "/ipfs/ping/1.0.0"):
            stream = carrier.open_stream()
            await propose(stream, protocol)
            assert not await is_accepted(stream, protocol)


def test_the_address_book_keeps_members_and_the_most_recent_other_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address_book, "MAX_KNOWN_PEERS", 3)
    book = address_book.AddressBook(lambda peer_id: peer_id == "member")
    for peer_id in ("member", *"abcd", "b", "e"):
        book.learn(peer_id, ["/ip4/10.0.0.1/tcp/1"])
    assert [peer_id for peer_id in ("member", *"abcde") if book.places(peer_id)] == ["member", "b", "e"]


def test_warnings_about_peers_are_rate_limited_per_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story() -> None:
        async with node_and_client(KEY) as (node, _):
            for _ in range(2 * LINES_A_MINUTE):
                async with Libp2pHarness(encryption_keys=[KEY]).start("liar") as liar:
                    await answers(liar, node)
                    (carrier,) = carriers_of(liar)
                    assert carrier.raw is not None
                    carrier.raw.write_now(b"this is no record")
                    await until(lambda carrier=carrier: carrier.end_reason, "it is cut off")
            assert len(caplog.records) == LINES_A_MINUTE
            assert "not logged for up to a minute" in caplog.records[-1].getMessage()

    async def later() -> None:
        peers = PeerLog(logging.getLogger("tauraft.transport.libp2p"))
        for _ in range(2):
            assert [peers.warning("%d", number) for number in range(LINES_A_MINUTE + 1)].count(True) == LINES_A_MINUTE
            assert peers.warning("of another kind")
            await trio.sleep(60)

    with caplog.at_level(logging.WARNING, "tauraft"):
        trio.run(story)
        trio.run(later, clock=trio.testing.MockClock(autojump_threshold=0))


async def test_no_state_is_kept_for_a_disconnected_peer() -> None:
    async with node_and_client() as (node, client):
        await answers(client, node)
        for carrier in carriers_of(client):
            carrier.end("it leaves")
        muxer = node._host.muxer  # type: ignore[attr-defined]
        await until(lambda: not muxer._taken, "its streams are seen to")
        assert not muxer._carriers and not muxer._unread_bytes
