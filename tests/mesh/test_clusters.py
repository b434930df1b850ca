"""Clusters and clients on the application's own py-libp2p host."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio

import tauraft
from tauraft.errors import DataDirectoryError, InvalidOption, Refused, Shutdown, WrongKey
from tauraft.hookspecs import hookimpl
from tauraft.keys import Key, Rank
from tests.cluster.harness import Processes
from tests.mesh.clusters import NAMESPACE, TIMEOUT_S, anyio_backend, founder, hosts, member, started
from tests.mesh.hosts import connect, host_in_thread, stock_host
from tests.polling import until

__all__ = ["anyio_backend"]

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

KEY = bytes(range(32))


def runs_tasks_of_tauraft(host: Any) -> bool:
    return any(task.name.startswith("tauraft.") for task in host.get_network().background_nursery.child_tasks)


def listening_ports() -> set[int]:
    return {one.laddr.port for one in psutil.Process().net_connections("tcp") if one.status == "LISTEN"}


def contents(directory: Path) -> dict[Path, bytes]:
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


async def test_three_members_form_a_cluster_among_libp2p_peers_and_open_no_port(tmp_path: Path) -> None:
    async with hosts("abc") as (a, b, c):
        await connect(b, a)
        await connect(c, a)  # b and c are not connected to each other
        ports = listening_ports()
        async with started(*(member(host, tmp_path, expect=3) for host in (a, b, c))) as clusters:
            await clusters[1].kv.put("greeting", b"hello")
            assert await clusters[2].get("greeting") == b"hello"
            ids = [str(host.get_id()) for host in (a, b, c)]
            assert [cluster.peer_id for cluster in clusters] == ids
            assert {one.peer_id for one in await clusters[0].members()} == set(ids)
            assert clusters[0].addresses == (str(a.get_addrs()[0]),)
            assert listening_ports() == ports


@pytest.mark.dependency_internals
def test_a_blocking_cluster_runs_on_a_libp2p_host_in_another_thread(tmp_path: Path) -> None:
    with host_in_thread("a") as (a, portal), host_in_thread("b") as (b, _):
        portal.call(connect, a, b)
        with (
            tauraft.Cluster(NAMESPACE, host=a, data_dir=tmp_path, force_bootstrap=True) as cluster,
            tauraft.Client(NAMESPACE, host=b) as client,
        ):
            client.kv.put("greeting", b"hello")
            assert cluster.get("greeting") == b"hello"


async def test_a_blocking_cluster_in_the_libp2p_loop_fails_and_suggests_async_cluster(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("tauraft.server.mesh.host_loop.RESPONSE_TIMEOUT_S", 0.1)
    async with stock_host("a") as host:
        with pytest.raises(Shutdown, match="use AsyncCluster"):
            tauraft.Cluster(NAMESPACE, host=host, data_dir=tmp_path).start()


@pytest.mark.dependency_internals
async def test_a_cluster_made_in_the_libp2p_loop_needs_no_internals_of_trio(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tauraft.server.mesh.host_loop._loop_of_task", lambda task: None)
    async with stock_host("a") as host, founder(host, tmp_path) as cluster:
        await cluster.kv.put("greeting", b"hello")


async def test_namespaces_with_different_keys_share_a_host_and_close_separately(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b):
        await connect(a, b)
        before = set(a.get_mux().get_protocols())
        ones = [member(host, tmp_path, "/raft/one", expect=2, encryption_key=KEY) for host in (a, b)]
        twos = [member(host, tmp_path, "/raft/two", expect=2, encryption_key=KEY[::-1]) for host in (a, b)]
        async with started(*ones, *twos):
            await ones[0].kv.put("name", b"one")
            assert await ones[1].get("name") == b"one"
            for cluster in ones:
                await cluster.close()
            await twos[0].kv.put("other", b"two")
            assert await twos[1].keys("") == ["other"]
        await until(lambda: set(a.get_mux().get_protocols()) == before, "the handlers are removed")
        assert not a.get_network().is_protected(b.get_id())
        assert len(a.get_network().get_connections()) == 1


async def test_a_node_runs_several_namespaces_on_a_host_and_hands_one_to_another_node(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b), tauraft.AsyncNode(data_dir=tmp_path / "node", host=a) as node:
        await connect(a, b)
        async with started(*(node.cluster(name, force_bootstrap=True) for name in (NAMESPACE, "/raft/two"))) as both:
            async with tauraft.AsyncClient("/raft/two", host=b) as client:
                await client.kv.put("name", b"two")
            assert [await cluster.get("name") for cluster in both] == [None, b"two"]
            await both[0].close()
            async with founder(a, tmp_path), tauraft.AsyncClient(NAMESPACE, host=b) as client:
                assert await client.get("name") is None


async def test_the_namespaces_of_two_nodes_share_a_tunnel(tmp_path: Path) -> None:
    names = [f"/raft/n{number}" for number in range(5)]
    async with (
        hosts("ab") as (a, b),
        tauraft.AsyncNode(data_dir=tmp_path / "a", host=a, preset="local") as one,
        tauraft.AsyncNode(data_dir=tmp_path / "b", host=b, preset="local") as two,
    ):
        await connect(a, b)
        async with started(*(node.cluster(name, expect=2) for name in names for node in (one, two))):
            (connection,) = a.get_network().get_connections()
            await until(lambda: len(connection.get_streams()) <= 2, "each node has dialled at most one tunnel")


async def test_a_client_may_share_the_host_of_a_member(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b):
        await connect(a, b)
        async with founder(a, tmp_path) as first, tauraft.AsyncClient(NAMESPACE, host=b) as early:
            await early.kv.put("greeting", b"first")
            # The leader now has a tunnel to b's peer id, but it leads to the client and not to the member.
            async with member(b, tmp_path) as second, tauraft.AsyncClient(NAMESPACE, host=a) as local:
                await local.kv.put("greeting", b"hello")
                assert [await one.get("greeting") for one in (first, second, early)] == [b"hello"] * 3


async def test_a_client_finds_a_member_that_starts_later_even_with_another_type_of_key(tmp_path: Path) -> None:
    from libp2p.crypto import secp256k1

    async with stock_host("a") as a, stock_host("b", key_pair=secp256k1.create_new_key_pair()) as b:
        await connect(b, a)
        client = tauraft.AsyncClient(NAMESPACE, host=b)
        with pytest.raises(tauraft.NoLeader, match="no peer of the libp2p host runs a node"):
            await tauraft.AsyncClient(NAMESPACE, host=b).start(0.5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.start, TIMEOUT_S)
            cluster = await founder(a, tmp_path).start()
        await client.kv.put("greeting", b"hello")
        await client.close()
        await cluster.close()
        with pytest.raises(InvalidOption, match=r"Ed25519.*Secp256k1"):
            await founder(b, tmp_path).start()


async def test_members_reconnect_after_the_application_closes_their_connection(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b):
        await connect(a, b)
        async with started(*(member(host, tmp_path, expect=2, timeout=TIMEOUT_S) for host in (a, b))) as (one, two):
            await one.kv.put("round", b"1")
            await a.disconnect(b.get_id())
            await one.kv.put("round", b"2")
            assert await two.get("round") == b"2"


async def test_a_libp2p_client_is_authorized_by_its_key_and_peer_id(tmp_path: Path) -> None:
    asked = set()

    class Recorder:
        @hookimpl
        def tauraft_authorize(self, peer: str, rank: str) -> bool:
            asked.add((peer, rank))
            return True

    clients_key = Key(Rank.MEMBER, KEY).derive(Rank.CLIENT).encode()
    async with hosts("ab") as (a, b), founder(a, tmp_path, encryption_key=KEY, plugins=[Recorder()]) as cluster:
        await connect(b, a)
        for credentials in ({"encryption_key": KEY[::-1]}, {"insecure": True}):
            with pytest.raises(WrongKey):
                await tauraft.AsyncClient(NAMESPACE, host=b, **credentials).start(TIMEOUT_S)
        async with tauraft.AsyncClient(NAMESPACE, host=b, encryption_key=clients_key) as client:
            await client.kv.put("greeting", b"hello")
            with pytest.raises(Refused):
                await client.remove_server(cluster.peer_id)
        assert (str(b.get_id()), "client") in asked


async def test_a_node_joins_with_a_token(tmp_path: Path, processes: Processes) -> None:
    key_file = str(tmp_path / "key")
    assert processes.tauraft("none", "key", "new", key_file).returncode == 0
    data_dir = str(tmp_path / "first")
    async with hosts("ab") as (a, b), founder(a, tmp_path, data_dir=data_dir, key_file=key_file) as first:
        invite = processes.start(["-m", "tauraft", "-n", NAMESPACE, "--data-dir", data_dir, "key", "invite", key_file])
        token = await trio.to_thread.run_sync(invite.line)
        await connect(b, a)
        async with started(member(b, tmp_path, join_token=token)) as (second,):
            await second.kv.put("greeting", b"hello")
            assert len(await first.members()) == 2


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=pytest.mark.slow) for kind in ("rendezvous", "dht")])
async def test_members_and_clients_find_each_other_through_the_meshs_discovery(tmp_path: Path, kind: str) -> None:
    from libp2p.discovery.rendezvous import RendezvousDiscovery, RendezvousService
    from libp2p.kad_dht.kad_dht import DHTMode, KadDHT
    from libp2p.peer.peerinfo import PeerInfo

    async with hosts("mabc") as (middle, *others):
        if kind == "rendezvous":
            RendezvousService(middle)
        else:
            KadDHT(middle, DHTMode.SERVER)
        found = []
        for host in others:
            await connect(host, middle)
            if kind == "rendezvous":
                found.append(RendezvousDiscovery(host, middle.get_id()))
            else:
                found.append(KadDHT(host, DHTMode.CLIENT))
                await found[-1].routing_table.add_peer(PeerInfo(middle.get_id(), middle.get_transport_addrs()))
        pair = (
            member(host, tmp_path, expect=2, host_discovery=one)
            for host, one in zip(others[:2], found[:2], strict=True)
        )
        async with (
            started(*pair),
            started(tauraft.AsyncClient(NAMESPACE, host=others[2], host_discovery=found[2])) as (client,),
        ):
            assert len(await client.members()) == 2
        # py-libp2p leaks the sockets that a search is dialling when its host stops.
        await until(lambda: not any(map(runs_tasks_of_tauraft, others)), "the last searches have ended")


async def test_stopping_the_libp2p_host_shuts_down_the_cluster_without_data_loss(tmp_path: Path) -> None:
    async with stock_host("a") as host:
        cluster = await founder(host, tmp_path).start()
        client = await tauraft.AsyncClient(NAMESPACE, host=host).start()
        await cluster.kv.put("greeting", b"hello")
    with pytest.raises(Shutdown, match="the libp2p host has stopped"), trio.fail_after(TIMEOUT_S):
        await cluster.wait_until_stopped()
    with pytest.raises(Shutdown, match="the libp2p host has stopped"):
        await client.get("greeting")
    await client.close()
    await cluster.close()
    with pytest.raises(InvalidOption, match="not running"):
        await founder(host, tmp_path).start()
    async with stock_host("a") as host, founder(host, tmp_path) as again:
        assert await again.get("greeting") == b"hello"


async def test_a_cancelled_start_leaves_the_host_as_it_was(tmp_path: Path) -> None:
    async with stock_host("a") as host:
        protocols = host.get_mux().get_protocols
        before = protocols()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(member(host, tmp_path, expect=3).start)
            await until(lambda: protocols() != before, "the node serves its protocols")
            nursery.cancel_scope.cancel()
        await until(lambda: protocols() == before, "the handlers are removed")
        async with founder(host, tmp_path):
            pass


async def test_a_data_directory_of_another_identity_is_refused_and_not_changed(tmp_path: Path) -> None:
    async with hosts("ab") as (a, b):
        both = f"belongs to the peer {a.get_id()}, but the libp2p host is {b.get_id()}"
        async with founder(a, tmp_path, data_dir=tmp_path) as cluster:
            await cluster.kv.put("greeting", b"hello")
            # while the directory is in use, so b would be a standby
            with pytest.raises(DataDirectoryError, match=both):
                await founder(b, tmp_path, data_dir=tmp_path).start()
        before = contents(tmp_path)
        with pytest.raises(DataDirectoryError, match=both):
            await founder(b, tmp_path, data_dir=tmp_path).start()
        assert contents(tmp_path) == before


async def test_a_standby_takes_over_only_if_it_has_the_host(tmp_path: Path) -> None:
    async with stock_host("a") as host, founder(host, tmp_path, data_dir=tmp_path) as holder:
        with pytest.raises(DataDirectoryError, match="lacks: host= or libp2p="):
            await tauraft.AsyncCluster(NAMESPACE, data_dir=tmp_path).start()
        async with (
            founder(host, tmp_path, data_dir=tmp_path, timeout=TIMEOUT_S) as standby,
            tauraft.AsyncClient(NAMESPACE, data_dir=tmp_path) as local,
        ):
            assert standby.state == "standby"
            await local.kv.put("greeting", b"hello")
            await holder.close()
            assert await standby.get("greeting") == b"hello"
            async with tauraft.AsyncClient(NAMESPACE, host=host) as client:
                assert await client.get("greeting") == b"hello"


async def test_a_host_cannot_run_two_members_of_one_cluster(tmp_path: Path) -> None:
    async with stock_host("a") as host, founder(host, tmp_path):
        with pytest.raises(InvalidOption, match="already serves"):
            await founder(host, tmp_path, data_dir=tmp_path / "other").start()
        async with tauraft.AsyncClient(NAMESPACE, host=host) as client:
            await client.kv.put("greeting", b"hello")


async def test_a_host_that_other_machines_can_reach_needs_credentials(tmp_path: Path, monkeypatch) -> None:
    async with stock_host("a") as host:
        monkeypatch.setattr(host, "get_transport_addrs", lambda: ["/ip4/192.0.2.1/udp/4001/quic-v1"])
        with pytest.raises(InvalidOption, match="anyone there could join"):
            await founder(host, tmp_path).start()


# py-libp2p's QUIC needs seconds of processor time for the large value, and a session's renewals wait behind it.
@pytest.mark.parametrize("kind", ["websocket", pytest.param("quic", marks=pytest.mark.alone), "tls", "no listener"])
async def test_a_cluster_runs_over_each_libp2p_transport(tmp_path: Path, kind: str) -> None:
    from libp2p.crypto.ed25519 import create_new_key_pair
    from libp2p.security.tls.transport import PROTOCOL_ID, TLSTransport

    def host(name: str) -> Any:
        keys = create_new_key_pair()
        options = {
            "websocket": {"listen": "/ip4/127.0.0.1/tcp/0/ws", "enable_websocket": True},
            "quic": {"listen": "/ip4/127.0.0.1/udp/0/quic-v1", "enable_quic": True},
            "tls": {"sec_opt": {PROTOCOL_ID: TLSTransport(keys)}},
            "no listener": {"listen": ""} if name == "b" else {},
        }
        return stock_host(name, key_pair=keys, **options[kind])

    async with host("a") as a, host("b") as b:
        await connect(b, a)
        async with started(*(member(one, tmp_path, expect=2, timeout=TIMEOUT_S) for one in (a, b))) as (one, two):
            await one.kv.put("large", bytes(500_000))
            assert await two.get("large") == bytes(500_000)
            assert not [finding for finding in (await one.examine()).findings if "connect" in str(finding)]


async def test_a_connection_that_uses_mplex_is_reported(tmp_path: Path, caplog) -> None:
    async with stock_host("a") as a, stock_host("b", muxer_preference="MPLEX") as b, founder(a, tmp_path):
        await connect(b, a)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(member(b, tmp_path, expect=2).start)
            await until(lambda: "uses mplex" in caplog.text, "the reason is logged")
            nursery.cancel_scope.cancel()


def test_objects_of_other_types_are_refused() -> None:
    from libp2p import new_host

    with pytest.raises(TypeError, match="host must be a py-libp2p host"):
        tauraft.Cluster(NAMESPACE, host="localhost")
    with pytest.raises(TypeError, match="host_discovery must have"):
        tauraft.Client(NAMESPACE, host=new_host(), host_discovery="dht")


@pytest.mark.parametrize("version", ["0.4.0", "0.8.0", "0.8.0rc1"])
def test_an_application_with_an_older_py_libp2p_is_told_to_upgrade(version: str, monkeypatch) -> None:
    from libp2p import new_host

    host = new_host()
    monkeypatch.setattr("importlib.metadata.version", lambda name: version)
    with pytest.raises(InvalidOption, match=rf"0\.8\.1 or later, found {version}.*pip install .*\[libp2p\]"):
        tauraft.Client(NAMESPACE, host=host)
