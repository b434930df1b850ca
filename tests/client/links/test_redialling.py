"""Tests how often a new client dials while no node answers."""

from __future__ import annotations

import socket
from itertools import pairwise
from random import Random

import pytest
import trio

from tauraft.client.links.connector import BACKOFF_HERE_S, LONGEST_BACKOFF_S, TRIES_HERE, Connector, StreamDialer
from tauraft.client.session import Session
from tauraft.protocol import Hello, LeaderIs
from tauraft.transport.sockets import NobodyListens
from tauraft.transport.transport import MessageStream, PeerUnreachable
from tests.server.service.memory_replica import S, clock
from tests.transport.harnesses import Libp2pHarness


async def pauses_after(errors: list[type[PeerUnreachable]]) -> list[float]:
    """Fail a client's attempts with ``errors`` in turn, and return the seconds that it waits after each."""
    times: list[float] = []
    random = Random(1)

    async def fail(leader: LeaderIs | None) -> MessageStream:
        times.append(trio.current_time())
        if len(times) > len(errors):
            scope.cancel()
            await trio.sleep_forever()
        raise errors[len(times) - 1]("no node answers")

    with trio.CancelScope() as scope:
        await Connector(
            StreamDialer(fail, has_choice=True),
            make_session=lambda wake: Session(
                ttl_ns=10 * S, clock=clock, random_bytes=random.randbytes, reschedule=wake
            ),
            clock=clock,
            random=random,
            hello=Hello(1, "t", "h", 1),
        ).run()
    return [later - earlier for earlier, later in pairwise(times)]


@pytest.mark.virtual_clock
async def test_a_new_client_redials_closed_ports_quickly_for_a_limited_time() -> None:
    pauses = await pauses_after([NobodyListens] * (TRIES_HERE + 6))
    assert max(pauses[:TRIES_HERE]) <= BACKOFF_HERE_S
    assert pauses[-1] >= LONGEST_BACKOFF_S / 2


@pytest.mark.virtual_clock
async def test_the_backoff_begins_when_a_node_listens_but_does_not_serve() -> None:
    pauses = await pauses_after([*[NobodyListens] * 10, *[PeerUnreachable] * 6])
    assert pauses[10] <= BACKOFF_HERE_S
    assert pauses[-1] >= LONGEST_BACKOFF_S / 2


async def test_the_transport_reports_that_nobody_listens_only_if_all_ports_are_closed() -> None:
    async def hang_up() -> None:
        (await listening.accept())[0].close()

    with socket.socket() as closed, trio.socket.from_stdlib_socket(socket.create_server(("127.0.0.1", 0))) as listening:
        closed.bind(("127.0.0.1", 0))
        addresses = [f"/ip4/127.0.0.1/tcp/{one.getsockname()[1]}" for one in (closed, listening)]
        async with Libp2pHarness().start("client") as client, trio.open_nursery() as nursery:
            nursery.start_soon(hang_up)
            with pytest.raises(NobodyListens):
                await client.connect("/raft/test", addresses=addresses[:1])
            with pytest.raises(PeerUnreachable) as raised:
                await client.connect("/raft/test", addresses=addresses)
            assert raised.type is PeerUnreachable
