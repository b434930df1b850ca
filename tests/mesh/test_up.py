"""`tauraft up --libp2p` runs a stock host for the node."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest
import trio

import tauraft
from tauraft.util.addresses import plain
from tests.cluster.harness import Processes, Worker
from tests.mesh.hosts import host_in_thread, stock_host
from tests.polling import until

pytestmark = pytest.mark.slow

NAMESPACE = "/raft/test"


def up(processes: Processes, name: str, *words: str, address: str = "127.0.0.1:0") -> Worker:
    target = ["--json", "-n", NAMESPACE, "--data-dir", str(processes.directory / name)]
    return processes.start(["-m", "tauraft", *target, "up", "--preset", "local", "--libp2p", address, *words])


def ready(node: Worker) -> dict[str, Any]:
    return json.loads(node.line(60))


async def dial_identify_and_ping(address: str) -> None:
    from libp2p.crypto.ed25519 import create_new_key_pair
    from libp2p.host.ping import PingService
    from libp2p.network.config import RetryConfig
    from libp2p.network.exceptions import SwarmException
    from libp2p.peer.peerinfo import info_from_p2p_addr
    from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID, InsecureTransport
    from multiaddr import Multiaddr

    node, keys = info_from_p2p_addr(Multiaddr(address)), create_new_key_pair()
    async with stock_host("peer") as host:
        await host.connect(node)
        store = host.get_peerstore()
        await until(lambda: f"/tauraft/1{NAMESPACE}" in store.get_protocols(node.peer_id), "it is identified")
        assert len(await PingService(host).ping(node.peer_id, 2)) == 2
    async with stock_host("", key_pair=keys, sec_opt={PLAINTEXT_PROTOCOL_ID: InsecureTransport(keys)}) as host:
        host.get_network().retry_config = RetryConfig(max_retries=0)
        with pytest.raises(SwarmException):
            await host.connect(node)


def test_stock_peers_and_the_command_line_reach_the_node(processes: Processes) -> None:
    node = up(processes, "node", "--force-bootstrap")
    (address,) = ready(node)["addresses"]
    trio.run(dial_identify_and_ping, address)
    assert processes.tauraft("node", "kv", "put", "greeting", "hello").returncode == 0
    remote = processes.start(["-m", "tauraft", "-n", NAMESPACE, "--address", plain(address), "kv", "get", "greeting"])
    assert remote.line() == "hello"
    node.signal(signal.SIGTERM)
    assert (node.process.wait(30), node.errors) == (0, "")


def test_a_port_that_is_in_use_is_refused(processes: Processes) -> None:
    (address,) = ready(up(processes, "first", "--force-bootstrap"))["addresses"]
    second = up(processes, "second", address=plain(address))
    assert second.process.wait(60) != 0
    assert "cannot listen on" in json.loads(second.errors)["error"]["message"]


def test_standalone_nodes_and_an_application_form_one_cluster(processes: Processes, tmp_path: Path) -> None:
    key_file = tmp_path / "key"
    assert processes.tauraft("none", "key", "new", str(key_file)).returncode == 0
    nodes = [up(processes, name, "--expect", "2", "--key-file", str(key_file)) for name in ("first", "second")]
    peers = [plain(ready(node)["addresses"][0]) for node in nodes]  # without their peer ids
    with (
        host_in_thread("application") as (host, _),
        tauraft.Cluster(NAMESPACE, host=host, data_dir=tmp_path / "app", peers=peers, key_file=key_file) as cluster,
    ):
        assert len(cluster.members()) == 3
        with pytest.raises(tauraft.errors.WrongKey):
            tauraft.Client(NAMESPACE, peers, encryption_key=bytes(32)).start(30)
