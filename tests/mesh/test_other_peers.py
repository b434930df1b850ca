"""Nodes follow the conventions of other libp2p programs. `test_kubo.py` and `taubyte/test_js_peer.py` use real ones."""

from __future__ import annotations

import base64
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tests.mesh.clusters import NAMESPACE, TIMEOUT_S, anyio_backend, founder, hosts, member, started
from tests.mesh.hosts import LOOPBACK, connect, stock_host
from tests.polling import until

__all__ = ["anyio_backend"]

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

TRANSPORTS: dict[str, dict[str, Any]] = {
    "tcp": {"listen": LOOPBACK},
    "websocket": {"listen": "/ip4/127.0.0.1/tcp/0/ws", "enable_websocket": True},
    "quic": {"listen": "/ip4/127.0.0.1/udp/0/quic-v1", "enable_quic": True},
}


def cid_of(host: Any) -> str:
    return "b" + base64.b32encode(b"\x01\x72" + host.get_id().to_bytes()).decode().lower().rstrip("=")


async def test_a_connected_peer_learns_when_a_member_starts_and_stops_serving(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b):
        await connect(b, a)

        def knows(protocol: str) -> bool:
            return bool(b.get_peerstore().supports_protocols(a.get_id(), [protocol]))

        await until(lambda: a.get_id() in b.get_peerstore().peer_ids() and knows("/ipfs/ping/1.0.0"), "identify")
        async with founder(a, tmp_path):
            await until(lambda: knows(f"/raft/v1{NAMESPACE}"), "the protocol is announced")
        await until(lambda: not knows(f"/raft/v1{NAMESPACE}"), "the protocol is withdrawn")


@pytest.mark.parametrize("prefix", ["/ipfs", "/private"])
async def test_a_dht_that_has_its_own_record_is_still_searched_under_both_keys(prefix: str) -> None:
    from libp2p.kad_dht.kad_dht import DHTMode, KadDHT

    from tauraft.server.mesh.directory import Directory

    async with hosts("mabc") as (middle, a, b, c):
        server = KadDHT(middle, DHTMode.SERVER, protocol_prefix=prefix)
        for host in a, b, c:
            await connect(host, middle)
        first, second = (Directory(KadDHT(host, DHTMode.CLIENT, protocol_prefix=prefix), NAMESPACE) for host in (a, b))
        assert await first.advertise()
        await first.look_up(lambda listed: None)
        assert await second.advertise()
        assert await KadDHT(c, DHTMode.CLIENT, protocol_prefix=prefix).provide(NAMESPACE)  # under only one of the keys
        await until(lambda: server.provider_store.size() == 5, "the server has the records")
        reports: list[dict[str, Any]] = []
        await first.look_up(reports.append)
        assert reports[-1] == {str(host.get_id()): (str(host.get_transport_addrs()[0]),) for host in (a, b, c)}


@pytest.mark.parametrize("kind", TRANSPORTS)
async def test_a_member_and_a_client_reach_a_member_at_its_multiaddr(tmp_path: Path, kind: str) -> None:
    async with AsyncExitStack() as stack:
        a, b, c = [await stack.enter_async_context(stock_host(name, **TRANSPORTS[kind])) for name in "abc"]
        address = a.get_addrs()[0]  # a ``Multiaddr``
        async with (
            founder(a, tmp_path),
            started(member(b, tmp_path, expect=2, peers=[address], timeout=TIMEOUT_S)),
            started(tauraft.AsyncClient(NAMESPACE, [address], host=c, timeout=TIMEOUT_S)) as (client,),
        ):
            listed = {one.addresses for one in await client.members()}
            assert listed == {(str(host.get_addrs()[0]),) for host in (a, b)}


async def test_a_peer_id_may_be_written_as_a_cid(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b):
        address = f"{a.get_transport_addrs()[0]}/p2p/{cid_of(a)}"
        async with (
            founder(a, tmp_path, allow=[cid_of(b)], timeout=TIMEOUT_S) as first,
            started(member(b, tmp_path, expect=2, peers=[address])),
        ):
            assert len(await first.members()) == 2
            await first.remove_server(cid_of(b))
            assert len(await first.members()) == 1
