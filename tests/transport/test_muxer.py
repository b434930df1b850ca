"""Tests how connections between real nodes become carriers: refusals, relays, and frame order across reconnects."""

from __future__ import annotations

import logging
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import psutil
import pytest
import trio
import trio.testing

from tauraft.testing.transport_suite import NAMESPACE, Pair, RecordingSink, echo, receive_count, start_pair
from tauraft.transport.libp2p import agreement, muxer
from tauraft.transport.libp2p.agreement import muxer_of
from tauraft.transport.libp2p.handshake import Noise
from tauraft.transport.libp2p.negotiation import is_accepted, propose
from tauraft.transport.secure_frames import BrokenRecord, KeyRing, mix
from tauraft.transport.transport import MessageStream, PeerUnreachable, StreamClosed
from tauraft.util.addresses import split_address
from tests.polling import until
from tests.transport.harnesses import Libp2pHarness, private_key

KEY = bytes(range(32))
RELAYED = "/test/relayed"


def carriers_of(node: Any) -> list[Any]:
    return list(node._host.muxer.carriers())


# Protocol versions.


def test_a_release_with_no_protocol_in_common_is_refused_with_the_remedy(caplog, monkeypatch) -> None:
    async def story() -> None:
        async with Libp2pHarness().start("dialler") as a, Libp2pHarness().start("listener") as b:
            monkeypatch.setattr(muxer, "propose", lambda session, _: propose(session, muxer_of(99)))
            for _ in range(2):
                with pytest.raises(PeerUnreachable, match="install the same version on all nodes"):
                    await a.connect(NAMESPACE, addresses=b.addresses)
            await until(lambda: len(logged()) == 2, "both sides log it, once")
            assert {text.split()[0] for text in logged()} == {a.peer_id, b.peer_id}
            assert not a.connected_peers()

    def logged():
        return [record.getMessage() for record in caplog.records if "another version" in record.getMessage()]

    with caplog.at_level(logging.WARNING, "tauraft"):
        trio.run(story)


@pytest.mark.parametrize(
    ("listener", "agreed"),
    [
        ([1], 1),
        ([2, 1], 2),
        ([3, 2, 1], 2),
    ],
)
def test_two_nodes_agree_on_the_newest_protocol_that_both_speak(
    listener: list[int], agreed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(muxer, "MUXERS", {muxer_of(protocol): protocol for protocol in (2, 1)})

    async def story() -> None:
        async with Libp2pHarness().start("dialler") as a, Libp2pHarness().start("listener") as b:
            b._host._noise = Noise(private_key("listener"), [muxer_of(protocol) for protocol in listener])
            served: list[int] = []

            async def serve(stream: MessageStream) -> None:
                served.append(stream.protocol)
                await echo(stream)

            b.serve(NAMESPACE, serve)
            stream = await a.connect(NAMESPACE, addresses=b.addresses)
            stream.send(b"there?")
            assert await receive_count(stream, 1) == [b"there?"]
            assert [stream.protocol] == served == [agreed]
            assert [carrier.protocol for carrier in (*carriers_of(a), *carriers_of(b))] == [agreed, agreed]

    trio.run(story)


# Taking over the socket after the handshake.


async def test_records_that_arrive_with_the_key_confirmation_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """The dialler starts sending at once, so its first records often arrive together with its confirmation."""
    slowly = agreement._read_part

    async def read_late(session: Any) -> bytes:
        if not session.is_initiator:
            await trio.sleep(0.05)  # let the confirmation and the first records arrive
        return await slowly(session)

    monkeypatch.setattr(agreement, "_read_part", read_late)
    async with AsyncExitStack() as stack:
        pair = await start_pair(Libp2pHarness(encryption_keys=[KEY]), stack)
        pair.b.serve(NAMESPACE, echo)
        stream = await pair.a.connect(NAMESPACE, peer_id=pair.b.peer_id)
        stream.send(b"all is there")
        assert await receive_count(stream, 1) == [b"all is there"]


async def test_each_connection_has_its_own_keys_derived_from_both_secrets() -> None:
    """The two secrets are the sending key that is exchanged inside the Noise session, and the shared cluster key."""

    class Session:
        """The part of a ``NoiseSession`` that ``agree`` needs."""

        def __init__(self, ours: trio.abc.HalfCloseableStream, is_initiator: bool) -> None:
            self.is_initiator = is_initiator
            self._ours = ours
            self._rest = b""
            self.local_peer, self.remote_peer = ("dialler", "listener") if is_initiator else ("listener", "dialler")

        async def write(self, data: bytes) -> None:
            await self._ours.send_all(data)

        async def read(self, size: int) -> bytes:
            while len(self._rest) < size:
                self._rest += await self._ours.receive_some()
            data, self._rest = self._rest[:size], self._rest[size:]
            return data

    async def connect(ring: KeyRing | None) -> list[agreement.Agreed]:
        ends = [Session(stream, not number) for number, stream in enumerate(trio.testing.memory_stream_pair())]
        found: dict[bool, agreement.Agreed] = {}

        async def agree(end: Session) -> None:
            found[end.is_initiator] = await agreement.agree(end, 1, ring, has_socket=end.is_initiator)

        async with trio.open_nursery() as nursery:
            for end in ends:
                nursery.start_soon(agree, end)
        return [found[True], found[False]]

    for ring in (None, KeyRing([KEY])):
        dialler, listener = await connect(ring)
        assert listener.opener.feed(dialler.sealer.seal(b"one way")) == b"one way"
        assert dialler.opener.feed(listener.sealer.seal(b"the other")) == b"the other"
        assert not dialler.by_socket and not listener.by_socket, "one of them has no socket to hand over"
        recorded = dialler.sealer.seal(b"recorded")
        for other in (*await connect(ring), dialler):
            with pytest.raises(BrokenRecord):
                other.opener.feed(recorded)
    given, shared = bytes(32), bytes([1]) * 32
    assert len({mix(given, b""), mix(given, shared), mix(shared, given), mix(shared, b"")}) == 4


async def test_nodes_listen_on_one_port_and_have_one_connection() -> None:
    before = listening()
    async with Libp2pHarness().start("a") as a, Libp2pHarness().start("b") as b:
        assert len(listening() - before) == 2
        b.serve(NAMESPACE, echo)
        for _ in range(5):
            await a.connect(NAMESPACE, addresses=b.addresses)
        pair = Pair(a, b)
        pair.channel_a.set_members({b.peer_id: b.addresses})
        await until(lambda: pair.channel_a.is_connected(b.peer_id), "the channel has a stream too")
        assert len(carriers_of(a)) == len(carriers_of(b)) == 1


def listening() -> set[tuple[str, int]]:
    """Return the IPv4 addresses and ports on which this process listens."""
    return {one.laddr for one in psutil.Process().net_connections("tcp4") if one.status == psutil.CONN_LISTEN}


# Relays.


@pytest.mark.slow
def test_a_relayed_connection_carries_channels_and_streams() -> None:
    """The two ends share no socket, so their records go through the Noise session, over streams to a third node."""

    async def story() -> None:
        async with AsyncExitStack() as stack:
            a, relay, b = [await stack.enter_async_context(Libp2pHarness(encryption_keys=[KEY]).start(name)) for name in ("a", "relay", "b")]  # fmt: skip
            ends: list[Any] = [node._host for node in (a, relay, b)]  # type: ignore[attr-defined]
            (at_a, at_relay, at_b) = ends
            for end, node in ((at_a, relay), (at_relay, b)):
                await end.dial(node.peer_id, split_address(node.addresses[0])[0])

            async def join(stream: Any) -> None:
                onward = await open_relayed(at_relay, b.peer_id)
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(pipe, stream, onward)
                        nursery.start_soon(pipe, onward, stream)
                except* StreamClosed:
                    pass

            async def take(stream: Any) -> None:
                await (await at_b.secure_inbound(stream)).run()

            at_relay.accept(RELAYED, join)
            at_b.accept(RELAYED, take)
            await at_a.secure_outbound(await open_relayed(at_a, relay.peer_id), b.peer_id, "the relay")

            pair = Pair(a, b)
            pair.channel_a.set_members({b.peer_id: b.addresses})
            await until(lambda: pair.channel_a.is_connected(b.peer_id), "a has a way to b")
            (carrier,) = at_a.muxer.to(b.peer_id)
            assert carrier.raw is None
            frames = [bytes([number]) * (number**3 * 20) for number in range(40)]
            for frame in frames:
                assert pair.channel_a.send(b.peer_id, frame)
            pair.channel_b.set_members({a.peer_id: ()})
            await until(lambda: pair.channel_b.is_connected(a.peer_id), "b has a way back by it")
            for frame in frames:
                assert pair.channel_b.send(a.peer_id, frame)
            await pair.sink_b.until(lambda: len(pair.sink_b.frames) == 40, "all arrive")
            await pair.sink_a.until(lambda: len(pair.sink_a.frames) == 40, "and the other way")
            assert pair.sink_b.of(a.peer_id) == pair.sink_a.of(b.peer_id) == frames
            b.serve(NAMESPACE, echo)
            stream = await a.connect(NAMESPACE, peer_id=b.peer_id)
            stream.send(bytes(5_000_000))
            assert await receive_count(stream, 1) == [bytes(5_000_000)]

    async def open_relayed(end: Any, peer_id: str) -> Any:
        stream = end.open_stream(peer_id)
        await propose(stream, RELAYED)
        assert await is_accepted(stream, RELAYED)
        return stream

    async def pipe(source: Any, target: Any) -> None:
        while True:
            await target.write(await source.read())

    trio.run(story)


# Reconnects.


async def test_frames_keep_their_order_and_come_once_while_connections_break() -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(Libp2pHarness(), stack)
        number = 0
        for turn in range(6):
            for _ in range(400):
                size = 40_000 if number % 50 == 0 else 300
                pair.channel_a.send(pair.b.peer_id, number.to_bytes(4, "big") + bytes(size))
                number += 1
                if number % 7 == 0:
                    await trio.lowlevel.checkpoint()
            for carrier in carriers_of((pair.a, pair.b)[turn % 2]):
                carrier.end("cut in the test")
            await until(pair.is_connected, "they are connected again")
        last = number.to_bytes(4, "big")

        def last_has_come() -> bool:
            pair.channel_a.send(pair.b.peer_id, last)
            return last in pair.sink_b.of(pair.a.peer_id)

        await until(last_has_come, "the last arrives")
        seen = [int.from_bytes(frame[:4], "big") for frame in pair.sink_b.of(pair.a.peer_id) if frame != last]
        assert seen == sorted(set(seen)), "reordered, or delivered twice"
        assert len(seen) > number * 0.3
        lengths = {len(frame) for frame in pair.sink_b.of(pair.a.peer_id)}
        assert lengths <= {4, 304, 40_004}, "torn"


async def test_a_silent_connection_is_closed_even_if_another_to_the_same_peer_is_alive() -> None:
    """This happens when a peer's address changes: it connects from the new address, and the old connection is dead."""
    async with AsyncExitStack() as stack:
        a, b = [await stack.enter_async_context(Libp2pHarness().start(name)) for name in "ab"]
        pair = Pair(a, b)
        pair.channel_a.set_members({b.peer_id: b.addresses})
        await until(lambda: pair.channel_a.is_connected(b.peer_id), "a has a way to b")
        (first,) = carriers_of(a)
        await b._host.dial(a.peer_id, split_address(a.addresses[0])[0])  # type: ignore[attr-defined]
        await until(lambda: len(carriers_of(a)) == 2, "a has the other one too")
        for _ in range(4):  # simulate four ping intervals without incoming data
            first.beat()
        assert first.end_reason
        await until(lambda: pair.channel_a.is_connected(b.peer_id), "a has a way again")
        assert pair.channel_a.send(b.peer_id, b"by the other")
        await pair.sink_b.until(lambda: pair.sink_b.of(a.peer_id) == [b"by the other"], "it arrives")


# Many namespaces, and high latency.


@pytest.mark.slow
async def test_a_thousand_namespaces_share_a_connection_and_each_gets_only_its_frames() -> None:
    async with Libp2pHarness().start("a") as a, Libp2pHarness().start("b") as b:
        sinks = {f"/raft/n{number}": RecordingSink() for number in range(1_000)}
        channels = {}
        for namespace, sink in sinks.items():
            b.open_channel(namespace, sink)
            channels[namespace] = a.open_channel(namespace, RecordingSink())
            channels[namespace].set_members({b.peer_id: b.addresses})
        await until(lambda: all(one.is_connected(b.peer_id) for one in channels.values()), "all connect")
        for namespace, channel in channels.items():
            assert channel.send(b.peer_id, namespace.encode())
        await until(lambda: all(sink.frames for sink in sinks.values()), "each hears its frame")
        assert all(sink.frames == [(a.peer_id, namespace.encode())] for namespace, sink in sinks.items())
        (carrier,) = carriers_of(a)
        await trio.testing.wait_all_tasks_blocked()
        sent = carrier._sealer._number
        for _ in range(5):
            carrier.beat()
            await trio.testing.wait_all_tasks_blocked(0.002)
        assert carrier._sealer._number - sent <= 5, "and while they are idle one question a beat is for all of them"


@asynccontextmanager
async def far_away(port: int, one_way_s: float) -> AsyncIterator[int]:
    """Run a TCP proxy to ``port`` that delays each direction by ``one_way_s``, and yield the proxy's port."""

    async def carry(source: trio.SocketStream, target: trio.SocketStream) -> None:
        on_their_way, arriving = trio.open_memory_channel[tuple[float, bytes]](10_000)

        async def deliver() -> None:
            async for due_s, data in arriving:
                await trio.sleep_until(due_s)
                await target.send_all(data)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(deliver)
            async for data in source:
                await on_their_way.send((trio.current_time() + one_way_s, bytes(data)))
            nursery.cancel_scope.cancel()

    async def serve(here: trio.SocketStream) -> None:
        with trio.move_on_after(60):
            async with await trio.open_tcp_stream("127.0.0.1", port) as there:
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(carry, here, there)
                        nursery.start_soon(carry, there, here)
                except* trio.BrokenResourceError, trio.ClosedResourceError:
                    pass

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, serve, listeners)
        yield listeners[0].socket.getsockname()[1]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_window_fits_the_round_trip_time_of_distant_nodes() -> None:
    async with Libp2pHarness().start("a") as a, Libp2pHarness().start("b") as b:
        b.serve(NAMESPACE, echo)
        port = int(b.addresses[0].split("/")[4])
        async with far_away(port, 0.025) as distant:
            began_s = trio.current_time()
            stream = await a.connect(NAMESPACE, addresses=[f"/ip4/127.0.0.1/tcp/{distant}"])
            longest_round_trip_s = trio.current_time() - began_s
            ends = (*carriers_of(a), *carriers_of(b))
            assert all(0.05 * 128e6 <= end.window_bytes <= longest_round_trip_s * 128e6 for end in ends)
            stream.send(bytes(8 << 20))
            assert await receive_count(stream, 1) == [bytes(8 << 20)]


@pytest.mark.slow
async def test_a_silent_port_is_reported_as_not_answering() -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        async with Libp2pHarness().start("a") as a:
            with pytest.raises(PeerUnreachable, match="did not answer"):
                await a.connect(NAMESPACE, addresses=[f"/ip4/127.0.0.1/tcp/{mute.getsockname()[1]}"])
