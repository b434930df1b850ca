"""A peer with many connections, such as an application that never closes its clients, cannot lock others out."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from tauraft.limits import KEPT_DESCRIPTORS, MAX_UNAUTHENTICATED
from tauraft.testing.transport_suite import NAMESPACE, RecordingSink, echo
from tauraft.transport.libp2p import carrier, muxer
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.local_socket import connect_local
from tauraft.transport.peer_log import LINES_A_MINUTE
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.sockets import accept_each, is_among_the_last
from tauraft.transport.transport import PeerUnreachable, Transport
from tauraft.util.addresses import split_address
from tests.polling import until
from tests.transport.harnesses import Libp2pHarness
from tests.transport.local_server import NAMESPACE as LOCAL_NAMESPACE, served
from tests.transport.probes import KEY, answers, carriers_of, descriptors

PLACES = 4


@asynccontextmanager
async def client_host() -> AsyncIterator[PeerHost]:
    """Run a ``PeerHost`` that has the cluster key, and that opens a new connection for each ``dial``."""
    host = PeerHost(os.urandom(32), (), KeyRing([KEY]))
    await host.start()
    try:
        yield host
    finally:
        await host.stop()


async def dial(host: PeerHost, node: Transport) -> None:
    await host.dial(node.peer_id, split_address(node.addresses[0])[0])


@pytest.mark.parametrize("what_is_scarce", ["places", "descriptors"])
def test_a_client_with_many_connections_cannot_lock_out_members_or_other_clients(
    what_is_scarce: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        harness = Libp2pHarness(encryption_keys=[KEY])
        async with harness.start("node") as node, harness.start("member") as member, harness.start("client") as client:
            if what_is_scarce == "places":
                monkeypatch.setattr(muxer, "MAX_CONNECTIONS", PLACES)
            else:
                monkeypatch.setattr(muxer, "is_among_the_last", lambda sock, spare: len(carriers_of(node)) > PLACES)
            node.serve(NAMESPACE, echo)
            node.open_channel(NAMESPACE, RecordingSink()).set_members({member.peer_id: ()})
            async with client_host() as greedy:
                for _ in range(3 * PLACES):
                    await dial(greedy, node)
                await until(lambda: len(greedy.muxer.carriers()) == PLACES, "it has all places, and no more")
                await answers(member, node)
                await answers(client, node)
                await until(lambda: len(greedy.muxer.carriers()) == PLACES - 2, "it made way for both")
                assert set(node.connected_peers()) == {greedy.peer_id, member.peer_id, client.peer_id}

    trio.run(story)
    assert 0 < len([record for record in caplog.records if "too many connections" in record.message]) <= LINES_A_MINUTE


async def test_an_idle_connection_is_closed_before_a_newer_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(muxer, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(muxer, "PING_INTERVAL_S", 0.02)
    monkeypatch.setattr(carrier, "SILENCE_S", 1_000)
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("node") as node, harness.start("busy") as busy, harness.start("new") as new:
        node.serve(NAMESPACE, echo)
        async with client_host() as spare:
            await dial(spare, node)
            await answers(busy, node)
            await until(lambda: all(one.is_idle for one in carriers_of(node)), "both connections are idle")
            monkeypatch.setattr(muxer, "PING_INTERVAL_S", 1_000)
            await answers(busy, node)
            await answers(new, node)
            assert set(node.connected_peers()) == {busy.peer_id, new.peer_id}


async def test_members_get_streams_when_clients_have_reached_the_stream_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(muxer, "MAX_STREAMS", PLACES)
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("node") as node, harness.start("member") as member, harness.start("client") as client:
        node.serve(NAMESPACE, echo)
        node.open_channel(NAMESPACE, RecordingSink()).set_members({member.peer_id: ()})
        for _ in range(PLACES):
            await member.connect(NAMESPACE, addresses=node.addresses)
        for _ in range(PLACES):
            await client.connect(NAMESPACE, addresses=node.addresses)
        with pytest.raises(PeerUnreachable):
            await client.connect(NAMESPACE, addresses=node.addresses)
        await answers(member, node)


async def test_at_the_connection_limit_the_host_with_the_most_peers_loses_a_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(muxer, "MAX_CONNECTIONS", PLACES)
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("node") as node, harness.start("elsewhere") as elsewhere:
        node.serve(NAMESPACE, echo)
        await answers(elsewhere, node)
        carriers_of(node)[0].remote_address = ("10.0.0.9", 1)
        async with AsyncExitStack() as stack:
            leaked = [await stack.enter_async_context(client_host()) for _ in range(PLACES)]
            for one in leaked:
                await dial(one, node)
            await until(lambda: not leaked[-1].muxer.carriers(), "the last one is refused")
            assert all(one.muxer.carriers() for one in leaked[:-1]), "who was there before stays"
            await answers(elsewhere, node)
            assert len(carriers_of(elsewhere)) == 1
            async with harness.start("member") as member:
                node.open_channel(NAMESPACE, RecordingSink()).set_members({member.peer_id: ()})
                await answers(member, node)
                assert len(carriers_of(member)) == 1, "the newest there, of the host with most of them, and a member"


def test_the_last_descriptors_are_reserved_for_the_disk_and_for_new_connections() -> None:
    class Sock:
        number = 1024 - KEPT_DESCRIPTORS - 1

        def fileno(self) -> int:
            return self.number

    sock: Any = Sock()
    with descriptors(1024):
        assert is_among_the_last(sock, spare=MAX_UNAUTHENTICATED)
        assert not is_among_the_last(sock)
        sock.number += 1
        assert is_among_the_last(sock)


async def test_local_clients_leave_descriptors_for_remote_connections(tmp_path: Path) -> None:
    async with served(tmp_path) as (path, tasks):
        taken: list[socket.socket] = []
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        tasks.start_soon(accept_each, listener, taken.append)
        held = []
        with descriptors(256), pytest.raises(PeerUnreachable):
            while True:
                held.append(await connect_local(path, LOCAL_NAMESPACE, tasks))
        with descriptors(256), socket.create_connection(listener.getsockname()):
            await until(lambda: bool(taken), "there is one left for it")
        for stream in held:
            await stream.aclose()
        taken[0].close()
