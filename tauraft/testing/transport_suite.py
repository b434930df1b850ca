"""The conformance suite for ``Transport`` implementations.

Each check is an independent async function that takes a ``TransportHarness`` and tests one rule of the contract in
``tauraft.transport.transport``. ``check_transport`` runs them all under trio. ``TRANSPORT_CHECKS`` lists them, to make
one test of each.

The checks run in real time. They wait for conditions and never for a fixed duration.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Final, Protocol, TypeAlias

import anyio
import trio

from tauraft.keys import Rank
from tauraft.limits import MAX_BULK_FRAME_BYTES, MAX_FRAME_BYTES, MAX_QUEUED_BYTES
from tauraft.transport.transport import (
    Channel,
    MessageStream,
    OwnAddress,
    PeerUnreachable,
    StreamClosed,
    Transport,
)
from tauraft.util.addresses import split_address

NAMESPACE: Final = "/raft/suite"
LIMIT_S: Final = 20.0
# How long ``connect`` must wait for an address before a later one may win.
HEAD_START_S: Final = 0.1


class TransportHarness(Protocol):
    """Starts nodes of the transport under test, all on one network."""

    def start(self, name: str) -> AbstractAsyncContextManager[Transport]:
        """Start a node. Reusing the name of a stopped node must yield the same peer id at a different address."""


Check: TypeAlias = Callable[[TransportHarness], Awaitable[None]]


class RecordingSink:
    """A ``FrameSink`` that records the frames and events that it receives."""

    def __init__(self) -> None:
        self.frames: list[tuple[str, bytes]] = []
        self.closed: list[str] = []
        self.at_work = set[str]()
        self._changed = anyio.Event()

    def frames_received(self, sender: str, frames: Sequence[bytes]) -> None:
        self.frames += [(sender, frame) for frame in frames]
        self._changed.set()

    def peer_at_work(self, peer_id: str) -> None:
        self.at_work.add(peer_id)

    def peer_closed(self, peer_id: str) -> None:
        self.closed.append(peer_id)
        self._changed.set()

    def of(self, sender: str) -> list[bytes]:
        return [frame for source, frame in self.frames if source == sender]

    async def until(self, condition: Callable[[], bool], reason: str) -> None:
        try:
            with anyio.fail_after(LIMIT_S):
                while not condition():
                    self._changed = anyio.Event()
                    await self._changed.wait()
        except TimeoutError:
            raise AssertionError(f"timed out after {LIMIT_S:g} s; expected that {reason}") from None


async def wait_until(condition: Callable[[], bool], reason: str) -> None:
    """Poll until ``condition`` is true. Use this for state changes that trigger no callback."""
    try:
        with anyio.fail_after(LIMIT_S):
            while not condition():
                await anyio.sleep(0.01)
    except TimeoutError:
        raise AssertionError(f"timed out after {LIMIT_S:g} s; expected that {reason}") from None


class Pair:
    """Two nodes whose channels are connected both ways."""

    def __init__(self, a: Transport, b: Transport) -> None:
        self.a, self.b = a, b
        self.sink_a, self.sink_b = RecordingSink(), RecordingSink()
        self.channel_a: Channel = a.open_channel(NAMESPACE, self.sink_a)
        self.channel_b: Channel = b.open_channel(NAMESPACE, self.sink_b)

    async def connect(self) -> Pair:
        self.channel_a.set_members({self.b.peer_id: self.b.addresses, self.a.peer_id: self.a.addresses})
        self.channel_b.set_members({self.a.peer_id: self.a.addresses, self.b.peer_id: self.b.addresses})
        await wait_until(self.is_connected, "both channels connect")
        return self

    def is_connected(self) -> bool:
        return self.channel_a.is_connected(self.b.peer_id) and self.channel_b.is_connected(self.a.peer_id)


async def start_pair(harness: TransportHarness, stack: AsyncExitStack) -> Pair:
    a = await stack.enter_async_context(harness.start("a"))
    b = await stack.enter_async_context(harness.start("b"))
    return await Pair(a, b).connect()


async def echo(stream: MessageStream) -> None:
    while True:
        for frame in await stream.receive():
            stream.send(frame)


async def receive_count(stream: MessageStream, count: int) -> list[bytes]:
    frames: list[bytes] = []
    with anyio.fail_after(LIMIT_S):
        while len(frames) < count:
            frames += await stream.receive()
    return frames


# Channels.


async def frames_arrive_in_order_and_whole(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        frames = [bytes([number % 251]) * (number * 37 % 3000) for number in range(1000)]
        for number, frame in enumerate(frames):
            assert pair.channel_a.send(pair.b.peer_id, frame)
            if number % 50 == 0:
                await anyio.lowlevel.checkpoint()
        await pair.sink_b.until(lambda: len(pair.sink_b.frames) == len(frames), "all frames arrive")
        assert pair.sink_b.of(pair.a.peer_id) == frames


async def large_frames_arrive_whole(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        large = bytes(range(256)) * (MAX_FRAME_BYTES // 256)
        frames = [b"before", large, b"", b"after"]
        for frame in frames:
            assert pair.channel_a.send(pair.b.peer_id, frame)
        await pair.sink_b.until(lambda: len(pair.sink_b.frames) == len(frames), "the large frame arrives")
        assert pair.sink_b.of(pair.a.peer_id) == frames


async def frames_over_the_limit_are_refused(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        for size, bulk in ((MAX_FRAME_BYTES, False), (MAX_BULK_FRAME_BYTES, True)):
            try:
                pair.channel_a.send(pair.b.peer_id, bytes(size + 1), bulk=bulk)
            except ValueError:
                continue
            raise AssertionError(f"send() accepted a frame of {size + 1} bytes, but must raise ValueError above {size}")


async def bulk_frames_arrive_in_their_own_order(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        chunks = [b"chunk" + bytes([number]) * MAX_BULK_FRAME_BYTES for number in range(40)]
        chunks = [chunk[:MAX_BULK_FRAME_BYTES] for chunk in chunks]
        for chunk in chunks:
            while not pair.channel_a.send(pair.b.peer_id, chunk, bulk=True):
                await anyio.sleep(0.002)
        await pair.sink_b.until(lambda: len(pair.sink_b.frames) == len(chunks), "all chunks arrive")
        assert pair.sink_b.of(pair.a.peer_id) == chunks


async def a_full_queue_says_false_and_tears_nothing(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        accepted: list[bytes] = []
        while True:  # the loop never yields to the transport, so the queue must fill up
            frame = len(accepted).to_bytes(4, "big") + bytes(200_000)
            if not pair.channel_a.send(pair.b.peer_id, frame):
                break
            accepted.append(frame)
            assert len(accepted) * len(frame) < 4 * MAX_QUEUED_BYTES, (
                "the send queue accepted frames without limit; it must be bounded"
            )
        await pair.sink_b.until(lambda: len(pair.sink_b.frames) == len(accepted), "every accepted frame arrives")
        assert pair.sink_b.of(pair.a.peer_id) == accepted
        assert pair.channel_a.send(pair.b.peer_id, b"again")
        await pair.sink_b.until(lambda: pair.sink_b.frames[-1][1] == b"again", "the queue works again")


async def a_frame_to_an_unknown_peer_is_dropped(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        async with harness.start("stranger") as stranger:
            assert not pair.channel_a.send(stranger.peer_id, b"hello?")


async def a_peer_that_wrote_can_be_answered(harness: TransportHarness) -> None:
    """Check that a node can reply to a peer that it does not list as a member, as a new learner must to its leader."""
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        pair = Pair(a, b)
        pair.channel_a.set_members({b.peer_id: b.addresses})
        await wait_until(lambda: pair.channel_a.is_connected(b.peer_id), "node a connects")
        assert pair.channel_a.send(b.peer_id, b"append")
        await pair.sink_b.until(lambda: bool(pair.sink_b.frames), "node b receives a frame from node a")
        assert pair.channel_b.send(a.peer_id, b"reply")
        await pair.sink_a.until(lambda: pair.sink_a.of(b.peer_id) == [b"reply"], "node a receives a frame from node b")


async def a_peer_that_stops_is_noticed(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        async with harness.start("b") as b:
            pair = await Pair(a, b).connect()
            assert pair.channel_b.send(a.peer_id, b"alive")
            await pair.sink_a.until(lambda: bool(pair.sink_a.frames), "node a receives a frame from node b")
        await pair.sink_a.until(lambda: pair.sink_a.closed == [b.peer_id], "node a is notified that node b has closed")
        await wait_until(lambda: not pair.channel_a.is_connected(b.peer_id), "node a sees node b as disconnected")


async def a_peer_that_comes_back_elsewhere_is_found(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        async with harness.start("b") as b:
            pair = await Pair(a, b).connect()
            before = b.addresses
        await wait_until(lambda: not pair.channel_a.is_connected(b.peer_id), "node a sees node b as disconnected")
        async with harness.start("b") as b:
            assert b.peer_id == pair.b.peer_id
            assert b.addresses != before
            sink = RecordingSink()
            b.open_channel(NAMESPACE, sink)
            a.learn(b.peer_id, b.addresses)
            await wait_until(lambda: pair.channel_a.is_connected(b.peer_id), "node a reconnects to node b")
            assert pair.channel_a.send(b.peer_id, b"welcome back")
            await sink.until(lambda: sink.of(a.peer_id) == [b"welcome back"], "node b receives a frame from node a")


async def peers_that_dial_at_once_hear_each_frame_once(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        pair = await Pair(a, b).connect()
        for number in range(100):
            assert pair.channel_a.send(b.peer_id, b"a%d" % number)
            assert pair.channel_b.send(a.peer_id, b"b%d" % number)
        await pair.sink_a.until(lambda: len(pair.sink_a.frames) >= 100, "node a receives all frames")
        await pair.sink_b.until(lambda: len(pair.sink_b.frames) >= 100, "node b receives all frames")
        assert pair.sink_a.of(b.peer_id) == [b"b%d" % number for number in range(100)]
        assert pair.sink_b.of(a.peer_id) == [b"a%d" % number for number in range(100)]


async def namespaces_do_not_mix(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        sinks = {f"/raft/n{number}": RecordingSink() for number in range(20)}
        channels = {namespace: a.open_channel(namespace, RecordingSink()) for namespace in sinks}
        for namespace, sink in sinks.items():
            b.open_channel(namespace, sink)
            channels[namespace].set_members({b.peer_id: b.addresses})
        await wait_until(
            lambda: all(one.is_connected(b.peer_id) for one in channels.values()), "every channel connects"
        )
        for namespace, channel in channels.items():
            assert channel.send(b.peer_id, namespace.encode())
        await wait_until(lambda: all(sink.frames for sink in sinks.values()), "each channel receives its own frame")
        for namespace, sink in sinks.items():
            assert sink.frames == [(a.peer_id, namespace.encode())]
        first, second, *_ = sinks
        await channels[first].aclose()
        assert not channels[first].send(b.peer_id, b"closed")
        assert channels[second].send(b.peer_id, b"open")
        await sinks[second].until(lambda: len(sinks[second].frames) == 2, "the other channels keep working")


# Message streams.


async def a_stream_carries_requests_and_answers(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        b.serve(NAMESPACE, echo)
        stream = await a.connect(NAMESPACE, addresses=b.addresses)
        assert stream.peer_id == b.peer_id
        assert not stream.is_local
        assert stream.rank is Rank.MEMBER
        frames = [bytes([number % 256]) * number for number in range(500)] + [bytes(8 << 20)]
        for frame in frames:
            stream.send(frame)
        assert await receive_count(stream, len(frames)) == frames
        # The addresses of ``b`` are known now, so its peer id is enough to connect.
        again = await a.connect(NAMESPACE, peer_id=b.peer_id)
        again.send(b"again")
        assert await receive_count(again, 1) == [b"again"]


async def frames_sent_later_keep_their_order(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        a, b = pair.a, pair.b
        b.serve(NAMESPACE, echo)
        stream = await a.connect(NAMESPACE, addresses=b.addresses)
        for number in range(30):
            (stream.send if number % 3 == 1 else stream.send_later)(b"%d" % number)
        assert await receive_count(stream, 30) == [b"%d" % number for number in range(30)]


async def addresses_are_tried_in_their_order_whoever_is_connected(harness: TransportHarness) -> None:
    """Check that ``connect`` tries the given addresses in order, even if a later one is already connected.

    A client relies on this to move away from a node that is reachable but cannot serve it. A transport may dial the
    next address while a slow handshake is still running, so the first address is sure to win only once it is connected.
    """
    async with AsyncExitStack() as stack:
        a, b, c = [await stack.enter_async_context(harness.start(name)) for name in "abc"]
        for node in b, c:
            node.serve(NAMESPACE, echo)
        for one, other in (b, c), (c, b):
            began_s = anyio.current_time()
            stream = await a.connect(NAMESPACE, addresses=[*one.addresses, *other.addresses])
            assert stream.peer_id == one.peer_id or anyio.current_time() - began_s >= HEAD_START_S, (
                f"connect() chose a later address without waiting {HEAD_START_S:g} s for the first address"
            )
        for node in b, c:
            await a.connect(NAMESPACE, addresses=node.addresses)
        for one, other in (b, c), (c, b):
            stream = await a.connect(NAMESPACE, addresses=[*one.addresses, *other.addresses])
            assert stream.peer_id == one.peer_id, "connect() passed over the first address, whose peer is connected"


async def cancelled_receives_lose_nothing(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        b.serve(NAMESPACE, echo)
        stream = await a.connect(NAMESPACE, addresses=b.addresses)
        received: list[bytes] = []
        for number in range(200):
            stream.send(b"%d" % number)
            with anyio.move_on_after(0.0005):
                received += await stream.receive()
        received += await receive_count(stream, 200 - len(received))
        assert received == [b"%d" % number for number in range(200)]


async def an_ended_stream_gives_what_came_before_its_end(harness: TransportHarness) -> None:
    async def speak_and_leave(stream: MessageStream) -> None:
        for number in range(100):
            stream.send(b"%d" % number)

    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        b.serve(NAMESPACE, speak_and_leave)
        stream = await a.connect(NAMESPACE, addresses=b.addresses)
        received: list[bytes] = []
        with anyio.fail_after(LIMIT_S):
            try:
                while True:
                    received += await stream.receive()
            except StreamClosed:
                pass
        assert received == [b"%d" % number for number in range(100)]
        try:
            stream.send(b"too late")
        except StreamClosed:
            return
        raise AssertionError("a closed stream accepted a frame")


async def a_handler_that_fails_ends_its_stream_alone(harness: TransportHarness) -> None:
    async def fail(stream: MessageStream) -> None:
        await stream.receive()
        raise RuntimeError("this handler fails on purpose, to check that the transport closes only its stream")

    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        b.serve("/raft/bad", fail)
        b.serve(NAMESPACE, echo)
        bad = await a.connect("/raft/bad", addresses=b.addresses)
        good = await a.connect(NAMESPACE, addresses=b.addresses)
        bad.send(b"go")
        try:
            await receive_count(bad, 1)
        except StreamClosed:
            good.send(b"still here")
            assert await receive_count(good, 1) == [b"still here"]
            return
        raise AssertionError("the stream stayed open after its handler raised")


async def a_receiver_that_does_not_read_holds_nobody_up(harness: TransportHarness) -> None:
    async def never_read(stream: MessageStream) -> None:
        await anyio.sleep_forever()

    async with AsyncExitStack() as stack:
        pair = await start_pair(harness, stack)
        pair.b.serve("/raft/deaf", never_read)
        pair.b.serve(NAMESPACE, echo)
        deaf = await pair.a.connect("/raft/deaf", addresses=pair.b.addresses)
        good = await pair.a.connect(NAMESPACE, addresses=pair.b.addresses)
        for _ in range(6):
            deaf.send(bytes(1 << 20))
        for number in range(20):
            good.send(b"%d" % number)
            assert await receive_count(good, 1) == [b"%d" % number]
            assert pair.channel_a.send(pair.b.peer_id, b"%d" % number)
        await pair.sink_b.until(lambda: len(pair.sink_b.frames) == 20, "Raft's frames get through")


async def a_peer_that_stops_ends_its_streams(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        async with harness.start("b") as b:
            b.serve(NAMESPACE, echo)
            stream = await a.connect(NAMESPACE, addresses=b.addresses)
        with anyio.fail_after(LIMIT_S):
            try:
                await stream.receive()
            except StreamClosed:
                return
        raise AssertionError("the stream stayed open after its peer stopped")


async def nobody_listening_is_said_soon(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        async with harness.start("b") as b:
            addresses = b.addresses
        for given in (addresses, ()):
            with anyio.fail_after(4):
                try:
                    await a.connect(NAMESPACE, peer_id=b.peer_id, addresses=given)
                except PeerUnreachable:
                    pass
                else:
                    raise AssertionError("connect() succeeded although nothing listens at the address")


async def a_namespace_that_is_not_served_is_refused(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        b.serve(NAMESPACE, echo)
        b.stop_serving(NAMESPACE)
        try:
            await a.connect(NAMESPACE, addresses=b.addresses)
        except PeerUnreachable:
            return
        raise AssertionError("connect() succeeded for a namespace that is not served")


async def another_peer_at_the_address_is_refused(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        c = await stack.enter_async_context(harness.start("c"))
        c.serve(NAMESPACE, echo)
        wrong = f"{split_address(c.addresses[0])[0]}/p2p/{b.peer_id}"
        try:
            await a.connect(NAMESPACE, addresses=[wrong])
        except PeerUnreachable:
            return
        raise AssertionError("connect() accepted a different peer than the one that the address names")


async def an_address_without_a_peer_id_leads_to_whoever_is_there(harness: TransportHarness) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(harness.start("a"))
        b = await stack.enter_async_context(harness.start("b"))
        b.serve(NAMESPACE, echo)
        place, _ = split_address(b.addresses[0])
        for _ in range(2):  # first as an unknown peer, then as a known one
            stream = await a.connect(NAMESPACE, addresses=[place])
            assert stream.peer_id == b.peer_id, f"expected peer {b.peer_id}, got {stream.peer_id}"
            stream.send(b"hello")
            assert await receive_count(stream, 1) == [b"hello"]
        try:
            await a.connect(NAMESPACE, addresses=[split_address(a.addresses[0])[0]])
        except OwnAddress:
            return
        raise AssertionError("connect() to the node's own address did not raise OwnAddress")


TRANSPORT_CHECKS: Final[tuple[Check, ...]] = (
    frames_arrive_in_order_and_whole,
    large_frames_arrive_whole,
    frames_over_the_limit_are_refused,
    bulk_frames_arrive_in_their_own_order,
    a_full_queue_says_false_and_tears_nothing,
    a_frame_to_an_unknown_peer_is_dropped,
    a_peer_that_wrote_can_be_answered,
    a_peer_that_stops_is_noticed,
    a_peer_that_comes_back_elsewhere_is_found,
    peers_that_dial_at_once_hear_each_frame_once,
    namespaces_do_not_mix,
    a_stream_carries_requests_and_answers,
    frames_sent_later_keep_their_order,
    addresses_are_tried_in_their_order_whoever_is_connected,
    cancelled_receives_lose_nothing,
    an_ended_stream_gives_what_came_before_its_end,
    a_handler_that_fails_ends_its_stream_alone,
    a_receiver_that_does_not_read_holds_nobody_up,
    a_peer_that_stops_ends_its_streams,
    nobody_listening_is_said_soon,
    a_namespace_that_is_not_served_is_refused,
    another_peer_at_the_address_is_refused,
    an_address_without_a_peer_id_leads_to_whoever_is_there,
)


def check_transport(make_harness: Callable[[], TransportHarness]) -> None:
    """Check that a transport meets the contract of ``Transport``.

    Args:
        make_harness: A function that returns a new ``TransportHarness``. It is called once for each check.

    Raises:
        AssertionError: A check failed. The message starts with its name.
    """
    for check in TRANSPORT_CHECKS:
        try:
            trio.run(check, make_harness())
        # A transport's task group wraps an error from its body in an exception group.
        except (AssertionError, BaseExceptionGroup) as error:
            raise AssertionError(f"the transport failed the check {check.__name__}: {error}") from error
