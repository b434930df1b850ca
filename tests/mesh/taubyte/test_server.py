"""The server's limits hold against slow senders and many streams. These tests use socket pairs and a simulated clock."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.keys import Key, Rank
from tauraft.limits import MAX_UNAUTHENTICATED, MAX_VALUE_BYTES
from tauraft.server.mesh.taubyte import server
from tauraft.transport.libp2p.guarded_tcp import Gate, GuardedStream
from tests.async_tests import async_fixture
from tests.mesh.taubyte.peer import answer_in, header, request, sealed, unsealed

KEY = bytes(32)


class Bench:
    """A server behind a ``Gate``. This object also fakes the server's member. Commands wait for ``may_finish``."""

    keys = (Key(Rank.MEMBER, KEY),)

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.gate = Gate(None, partial(server.Server().serve, self))
        self.started = 0
        self.answer: dict[str, Any] = {"success": True}
        self.may_finish = trio.Event()
        self.may_finish.set()
        self.sockets: list[trio.socket.SocketType] = []

    def commands_of(self, peer_id: str, rank: Rank) -> Bench:
        return self

    async def run(self, name: str, body: Any) -> dict[str, Any]:
        self.started += 1
        await self.may_finish.wait()
        return self.answer

    async def open(self, peer_id: str, data: bytes = b"") -> trio.SocketStream:
        """Open a stream, send ``data``, and let the server react."""
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        tunnel: Any = GuardedStream(theirs)
        tunnel.peer_id, tunnel.is_secured = peer_id, True
        self.nursery.start_soon(self.gate.keep, tunnel)
        self.sockets.append(trio.socket.from_stdlib_socket(ours))
        stream = trio.SocketStream(self.sockets[-1])
        await stream.send_all(data)
        await trio.testing.wait_all_tasks_blocked()
        return stream

    async def is_served(self, peer_id: str) -> bool:
        return await is_success(await self.open(peer_id, command()))


@async_fixture
async def bench() -> AsyncIterator[Bench]:
    async with trio.open_nursery() as nursery:
        bench = Bench(nursery)
        try:
            with trio.fail_after(60):
                yield bench
        finally:
            nursery.cancel_scope.cancel()
            for sock in bench.sockets:
                sock.close()


def command(size_bytes: int = 1, key: bytes = KEY) -> bytes:
    return request("set", sealed(key, {"key": "k", "value": bytes(size_bytes)}))


async def received(stream: trio.SocketStream) -> bytes:
    return b"".join([data async for data in stream])


async def is_success(stream: trio.SocketStream) -> bool:
    return unsealed(KEY, answer_in(await received(stream))) == {"success": True}


def is_open(stream: trio.SocketStream) -> bool:
    return not stream.socket.is_readable()


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_request_may_arrive_in_single_bytes(bench: Bench) -> None:
    stream = await bench.open("peer")
    for byte in command():
        await stream.send_all(bytes([byte]))
        await trio.testing.wait_all_tasks_blocked()
    assert await is_success(stream)


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_truncated_request_is_not_run(bench: Bench) -> None:
    stream = await bench.open("peer", command()[:-1])
    await stream.send_eof()
    assert (await received(stream), bench.started) == (b"", 0)


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_huge_request_is_refused_before_its_body_is_sent(bench: Bench) -> None:
    assert answer_in(await received(await bench.open("peer", header(2**62))))["code"] == "too-large"


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_slow_sender_is_cut_off_even_if_it_is_known_and_makes_progress(bench: Bench) -> None:
    assert await bench.is_served("known")
    for peer_id in "stranger", "known":
        stream = await bench.open(peer_id, header(1_000))
        for _ in range(2):
            await trio.sleep(0.4 * server.TRANSFER_TIMEOUT_S)
            await stream.send_all(b"\x00")
        await trio.sleep(0.4 * server.TRANSFER_TIMEOUT_S)
        assert not is_open(stream)


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_peer_that_does_not_read_its_answer_is_cut_off(bench: Bench) -> None:
    bench.answer = {"value": bytes(4 * MAX_VALUE_BYTES)}
    stream = await bench.open("peer", command())
    await trio.sleep(server.TRANSFER_TIMEOUT_S + 1)
    assert len(await received(stream)) < 4 * MAX_VALUE_BYTES


@pytest.mark.virtual_clock(autojump_threshold=0.01)
@pytest.mark.usefixtures("many_descriptors")
async def test_silent_strangers_evict_each_other_but_lock_nobody_out(bench: Bench) -> None:
    assert await bench.is_served("known")
    frame = command()
    of_known = await bench.open("known", frame[:20])
    silent = [await bench.open(f"stranger {number}") for number in range(2 * MAX_UNAUTHENTICATED)]
    assert sum(map(is_open, silent)) == MAX_UNAUTHENTICATED
    await of_known.send_all(frame[20:])
    assert await is_success(of_known)
    assert await bench.is_served("newcomer")


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_peer_counts_as_unauthenticated_again_after_a_wrong_key(bench: Bench) -> None:
    assert await bench.is_served("peer")
    assert answer_in(await received(await bench.open("peer", command(key=b"w" * 32))))["code"] == "wrong-key"
    silent = [await bench.open("peer") for _ in range(MAX_UNAUTHENTICATED + 1)]
    assert not is_open(silent[0])


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_only_a_few_strangers_may_send_large_requests_at_once(bench: Bench) -> None:
    streams = [await bench.open("stranger", header(10**6)) for _ in range(server.MAX_LARGE_UNAUTHENTICATED + 1)]
    assert answer_in(await received(streams.pop()))["code"] == "overloaded"
    assert all(map(is_open, streams))
    assert await bench.is_served("newcomer")


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_the_excess_requests_of_a_peer_wait_and_leave_capacity_for_others(bench: Bench) -> None:
    bench.may_finish = trio.Event()
    streams = [await bench.open("busy", command()) for _ in range(server.MAX_RUNNING + 1)]
    assert bench.started == server.MAX_RUNNING_OF_A_PEER
    streams.append(await bench.open("other", command()))
    assert bench.started == server.MAX_RUNNING_OF_A_PEER + 1
    bench.may_finish.set()
    assert all([await is_success(stream) for stream in streams])


@pytest.mark.virtual_clock(autojump_threshold=0.01)
async def test_a_request_that_gets_no_turn_is_refused_and_not_run(bench: Bench) -> None:
    bench.may_finish = trio.Event()
    streams = [await bench.open(f"peer {number}", command()) for number in range(server.MAX_RUNNING + 1)]
    assert answer_in(await received(streams[-1]))["code"] == "overloaded"
    bench.may_finish.set()
    assert await is_success(streams[0])
    assert bench.started == server.MAX_RUNNING
