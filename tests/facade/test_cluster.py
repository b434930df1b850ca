"""Tests the cluster object itself: option validation without I/O, its lifecycle, and the generated sync modules."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest

from tauraft import errors
from tauraft.facade._blocking.cluster import Client, Cluster, Node
from tauraft.facade.cluster import AsyncCluster
from tauraft.keys import Key, Rank
from tauraft.storage.data_dir import DataDirectory
from tauraft.storage.file_system import RealFileSystem
from tauraft.storage.member_record import save_halted
from tauraft.types import Member
from tauraft.util import twin
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.kv.messages import Put
from tests.server.service.machine_replica import MachineHost

NAMESPACE = "/raft/test"


class NodeHost(MachineHost):
    peer_id = "A"
    addresses = ("/memory/A",)
    state = "follower"
    leader = Member("B", (), "voter", "host2", True)
    later_versions = MappingProxyType({})


@pytest.fixture
def host() -> NodeHost:
    return NodeHost([KeyValue, Locks])


def test_a_constructor_checks_and_starts_nothing() -> None:
    with pytest.raises(errors.InvalidNamespace):
        Cluster("test")
    with pytest.raises(errors.InvalidOption):
        Cluster(NAMESPACE, preset="lunar")  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        Cluster(NAMESPACE, colour="red")  # type: ignore[call-arg]
    cluster = Cluster(NAMESPACE, timeout=3)
    assert cluster.options.timeout == 3
    assert cluster.state == "stopped"
    assert cluster.leader is None
    with pytest.raises(errors.Shutdown):
        cluster.get("k")
    with pytest.raises(errors.Shutdown):
        _ = cluster.peer_id
    cluster.close()
    with pytest.raises(errors.AlreadyClosed):
        cluster.get("k")


@pytest.mark.parametrize(
    ("namespace", "says"),
    [
        ("", "must start with /raft/"),
        ("raft/a", "must start with /raft/"),
        ("/other/a", "must start with /raft/"),
        ("/raft", "must start with /raft/"),
        ("/raft/", "empty part"),
        ("/raft/a//b", "empty part"),
        ("/raft/a/", "empty part"),
        ("/raft/../a", "cannot be . or .."),
        ("/raft/a/./b", "cannot be . or .."),
        ("/raft/a/transport", "last part cannot be 'transport'"),
        ("/raft/" + "x" * 250, "longer than 255 bytes"),
        ("/raft/" + "\u00e9" * 125, "longer than 255 bytes"),
        ("/raft/a b", "only letters, digits"),
        ("/raft/a\0", "only letters, digits"),
    ],
)
def test_namespaces_are_checked_by_the_constructor(namespace: str, says: str) -> None:
    with pytest.raises(errors.InvalidNamespace, match=says):
        Cluster(namespace)
    with pytest.raises(errors.InvalidNamespace):
        Client(namespace)
    with pytest.raises(TypeError):
        Cluster(namespace.encode())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "namespace", ["/raft/a", "/raft/a/b.c-d_e", "/raft/transport/a", "/raft/" + "x" * 249, "/raft/\u00e9\u4e2d"]
)
def test_nested_long_and_non_ascii_namespaces_are_accepted(namespace: str) -> None:
    assert Cluster(namespace).namespace == Client(namespace).namespace == namespace


def test_a_client_takes_its_addresses_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAURAFT_ADDRESSES", "/ip4/10.0.0.5/tcp/4001, /ip4/10.0.0.6/tcp/4001")
    assert Client(NAMESPACE).options.addresses == ("/ip4/10.0.0.5/tcp/4001", "/ip4/10.0.0.6/tcp/4001")
    assert Client(NAMESPACE, ["/ip4/10.0.0.7/tcp/4001"]).options.addresses == ("/ip4/10.0.0.7/tcp/4001",)
    assert Client(NAMESPACE, data_dir="here").options.addresses == ()
    assert Cluster(NAMESPACE).options.peers == ()
    monkeypatch.setenv("TAURAFT_ADDRESSES", "10.0.0.5")
    with pytest.raises(errors.InvalidOption, match="TAURAFT_ADDRESSES"):
        Client(NAMESPACE)


@pytest.mark.parametrize(
    ("listen", "credentials", "is_taken"),
    [
        ("/ip4/0.0.0.0/tcp/0", {}, False),
        ("/ip4/10.0.0.5/tcp/4001", {}, False),
        ("/ip6/::/tcp/0", {}, False),
        ("/ip4/127.0.0.1/tcp/0", {}, True),
        ("/ip4/127.8.9.1/tcp/0", {}, True),
        ("/ip6/::1/tcp/0", {}, True),
        ("/ip4/0.0.0.0/tcp/0", {"encryption_key": bytes(32)}, True),
        ("/ip4/0.0.0.0/tcp/0", {"allow": ["12D3KooWSomebody"]}, True),
        ("/ip4/0.0.0.0/tcp/0", {"insecure": True}, True),
    ],
)
def test_listening_on_the_network_without_credentials_is_refused(
    listen: str, credentials: dict[str, Any], is_taken: bool
) -> None:
    if is_taken:
        Cluster(NAMESPACE, listen=["/ip4/127.0.0.1/tcp/0", listen], **credentials)
        Node(
            data_dir="somewhere",
            listen=[listen],
            **{k: v for k, v in credentials.items() if k != "allow"} or {"insecure": True},
        )
        return
    with pytest.raises(errors.InvalidOption, match="can be reached from other machines"):
        Cluster(NAMESPACE, listen=["/ip4/127.0.0.1/tcp/0", listen], **credentials)
    with pytest.raises(errors.InvalidOption, match="can be reached from other machines"):
        Node(data_dir="somewhere", listen=[listen])


def test_keys_come_from_a_file_or_an_option_and_arguments_override_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    of_file, of_option = Key(Rank.MEMBER, bytes(32)), Key(Rank.MEMBER, bytes([1]) * 32)
    file = tmp_path / "members.key"
    file.write_bytes(of_file.encode())
    assert Cluster("/raft/x", key_file=file).options.encryption_key == (of_file,)
    with pytest.raises(errors.InvalidOption, match="cannot be used together"):
        Cluster("/raft/x", key_file=file, encryption_key=of_option.encode())
    monkeypatch.setenv("TAURAFT_KEY_FILE", str(file))
    assert Client("/raft/x").options.encryption_key == (of_file,)
    options = Cluster("/raft/x", encryption_key=of_option.encode()).options
    assert (options.encryption_key, options.key_file) == ((of_option,), None)
    assert of_option.secret.hex() not in repr(options)
    file.write_bytes(of_file.derive(Rank.CLIENT).encode())
    assert Client("/raft/x").options.encryption_key[0].rank is Rank.CLIENT
    with pytest.raises(errors.InvalidOption, match="a cluster member needs a member key"):
        Cluster("/raft/x")
    file.unlink()
    with pytest.raises(errors.InvalidOption, match=r"cannot read keys from .*: No such file"):
        Client("/raft/x")


def test_a_node_listens_at_addresses_of_its_host_and_not_at_a_name() -> None:
    """A host name's address depends on the resolver. On Debian, a machine's own name resolves to loopback."""
    with pytest.raises(errors.InvalidOption, match="'db1:4001' is a host name; use an IP address of this host"):
        Cluster(NAMESPACE, listen=["db1:4001"], encryption_key=bytes(32))


@pytest.mark.parametrize("peer", ["10.0.0.6:4001", "db1:4001", "[fd00::6]:4001"])
def test_remote_peers_with_a_loopback_listen_address_log_a_warning(peer: str, caplog: pytest.LogCaptureFixture) -> None:
    """This is a warning and not an error: unreachable peers are allowed, and the node still works on its own host."""
    Cluster(NAMESPACE, peers=[peer], listen=["0.0.0.0:4001"], encryption_key=bytes(32))
    Cluster(NAMESPACE, peers=["localhost:4001", "127.0.0.1:4002"])
    assert caplog.messages == []
    Cluster(NAMESPACE, peers=["localhost:4001", peer], encryption_key=bytes(32))
    (told,) = caplog.messages
    assert peer in told and "listens only on loopback" in told and 'set listen=["0.0.0.0:4001"]' in told


def test_dns_discovery_with_a_loopback_listen_address_is_refused() -> None:
    with pytest.raises(errors.InvalidOption, match="it listens only on loopback; set listen="):
        Cluster(NAMESPACE, discovery=["dns:db.internal:4001"], encryption_key=bytes(32))


@pytest.mark.parametrize("peer", ["0.0.0.0:4001", "[::]:4001", "10.0.0.6:0"])
def test_a_peer_with_a_wildcard_address_or_port_zero_is_refused(peer: str) -> None:
    with pytest.raises(errors.InvalidOption, match="can only be used for listening"):
        Client(NAMESPACE, [peer])


def test_a_started_follower_reports_its_identity_and_forwards_commands(host: NodeHost) -> None:
    cluster = Cluster(NAMESPACE, _open_host=host.open)
    with cluster:
        assert (cluster.peer_id, cluster.addresses, cluster.state) == ("A", ("/memory/A",), "follower")
        assert not cluster.is_leader
        assert cluster.leader is not None
        with pytest.raises(errors.NotLeader) as caught:
            cluster.apply(Put("k", b"v"), forward=False)
        assert caught.value.leader == cluster.leader
        assert cluster.apply(Put("k", b"v"), timeout=60) > 0
        for timeout in (0, -1, 60.1):
            with pytest.raises(errors.InvalidTimeout):
                cluster.apply(Put("k", b"v"), timeout=timeout)
        with Client(NAMESPACE, _open_host=host.open) as client:
            assert client.get("k") == b"v"
            assert client.session.id != cluster.session.id
    assert cluster.state == "stopped"


@pytest.mark.backend("asyncio")
async def test_async_cluster_supports_kv_batches_and_status(host: NodeHost) -> None:
    async with AsyncCluster(NAMESPACE, _open_host=host.open) as cluster:
        await cluster.set("k", "v")
        async with cluster.kv.batch() as batch:
            batch.put("a", b"1")
        assert await cluster.keys() == ["a", "k"]
        assert (await cluster.status()).namespace == NAMESPACE
        assert not cluster.session.lost.is_set()


def test_a_start_raises_when_another_thread_closes_the_object_meanwhile(tmp_path: Path) -> None:
    """This includes the moment before ``start()`` has contacted the engine.

    If ``start()`` continued there, the closed object would go on serving.
    """
    for pause_s in (0, 0.001, 0.1):
        cluster = Cluster(NAMESPACE, data_dir=tmp_path, discovery=[], expect=3)
        with ThreadPoolExecutor() as threads:
            start = threads.submit(cluster.start, 60)
            while cluster.state != "starting":
                time.sleep(0)
            time.sleep(pause_s)
            cluster.close()
            with pytest.raises(errors.AlreadyClosed):
                start.result()


@pytest.mark.parametrize("kind", [Cluster, Client])
def test_wait_until_stopped_returns_on_close_and_raises_on_failure(
    host: NodeHost, kind: type[Cluster | Client]
) -> None:
    with ThreadPoolExecutor(1) as pool:
        cluster = kind(NAMESPACE, _open_host=host.open)
        with pytest.raises(errors.Shutdown):
            cluster.wait_until_stopped()
        cluster.start(5)
        waiting = pool.submit(cluster.wait_until_stopped)
        cluster.close()
        waiting.result(5)
        broken = kind(NAMESPACE, _open_host=NodeHost([KeyValue, Locks]).open).start(5)
        waiting = pool.submit(broken.wait_until_stopped)
        failure = errors.DataDirectoryError("the disk is gone")
        broken._caller.engine.post(lambda _: broken._caller._served(None, failure), None)
        with pytest.raises(errors.DataDirectoryError):
            waiting.result(5)
        broken.close()


def test_the_generated_sync_modules_are_up_to_date() -> None:
    assert twin.drift(write=False) == []


def test_sync_generation_keeps_comments_and_drops_async_and_await() -> None:
    source = '''"""Await ``AsyncThing``: ``await thing.go()``."""

async def go(thing: AsyncThing) -> int:  # await it
    async with thing as one:
        async for item in one:
            return (await
                    item.value())
'''
    assert twin.blocking(source, "thing.py").splitlines() == [
        "# Generated from thing.py by `python -m tauraft.util.twin`; change that file, not this one.",
        '"""Await ``Thing``: ``thing.go()``."""',
        "",
        "def go(thing: Thing) -> int:  # await it",
        "    with thing as one:",
        "        for item in one:",
        "            return (",
        "                    item.value())",
    ]


def test_sync_generation_refuses_a_module_that_imports_asyncio() -> None:
    with pytest.raises(twin.NoTwin, match=r"handle\.py:1: cannot generate a sync version .* uses asyncio"):
        twin.blocking("import asyncio\n", "handle.py")
    assert "def go() -> None: ..." in twin.blocking("async def go() -> None: ...\n", "handle.py")


def test_a_client_of_a_replica_that_halted_for_good_is_told_why(tmp_path: Path) -> None:
    made = DataDirectory.prepare(tmp_path / "node").namespace(NAMESPACE)
    made.make()
    save_halted(RealFileSystem(), made.path, "this disk is an older copy of itself. Move the folder away")
    with pytest.raises(errors.NoLeader, match="older copy of itself"):
        Client(NAMESPACE, data_dir=tmp_path / "node", stale=True).start(timeout=1)


def test_the_consistency_lease_is_refused_with_its_replacement() -> None:
    cluster = Cluster(NAMESPACE, storage="memory", discovery=[], expect=1)
    with cluster, pytest.raises(errors.InvalidArgument, match="must be linearizable or stale, got 'lease'"):
        cluster.kv.get("key", consistency="lease")
