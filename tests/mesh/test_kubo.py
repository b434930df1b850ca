"""Nodes work with kubo, a real go-libp2p peer and DHT server. These tests fail if its `ipfs` program is missing."""

from __future__ import annotations

import base64
import hashlib
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import cbor2
import pytest
import trio

import tauraft
from tauraft.util.addresses import meant_peer_id
from tests.mesh.kubo import TIMEOUT_S, Kubo, running_kubo
from tests.mesh.staggered_starts import on_the_dht

pytestmark = [pytest.mark.slow, pytest.mark.counterpart, pytest.mark.timeout(300)]

NAMESPACE = "/raft/app"
PROTOCOL = "/raft/v1/raft/app"


@pytest.fixture
def kubo(tmp_path: Path) -> Iterator[Kubo]:
    with running_kubo(tmp_path / "kubo") as running:
        yield running


async def until_output(kubo: Kubo, words: list[str], text: str, *, is_present: bool = True) -> None:
    with trio.fail_after(TIMEOUT_S):
        while (text in await trio.to_thread.run_sync(kubo.run, *words)) != is_present:
            await trio.sleep(0.1)


def test_members_that_know_only_the_dht_server_form_one_cluster() -> None:
    # A process of its own runs them, because py-libp2p leaks the sockets that a DHT is dialling when its host stops.
    words = [sys.executable, "-m", "tests.mesh.staggered_starts", "--count", "4"]
    result = subprocess.run(words, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=False)
    assert result.stdout.endswith("4 of 4 staggered starts formed one cluster\n"), result.stdout


def test_go_libp2p_finds_a_member_by_taubytes_protocol_and_sees_it_start_and_stop(kubo: Kubo, tmp_path: Path) -> None:
    # go-libp2p's routing discovery searches for a CID with the raw codec and the SHA-256 hash of the name.
    cid = bytes.fromhex("01551220") + hashlib.sha256(PROTOCOL.encode()).digest()
    search = ["routing", "findprovs", "b" + base64.b32encode(cid).decode().lower().rstrip("=")]

    async def main() -> None:
        async with on_the_dht("a", kubo) as options:
            peer_id = str(options["host"].get_id())
            await until_output(kubo, ["id", peer_id], "/ipfs/ping/1.0.0")  # the first identify exchange
            async with tauraft.AsyncCluster(NAMESPACE, data_dir=tmp_path / "a", expect=1, **options):
                await until_output(kubo, ["id", peer_id], PROTOCOL)
                await until_output(kubo, search, peer_id)
            await until_output(kubo, ["id", peer_id], PROTOCOL, is_present=False)

    trio.run(main)


@pytest.mark.parametrize("disabled", ["TLS", "Noise"], ids=["noise", "tls"])
def test_a_go_peer_carries_a_taubyte_command_to_a_standalone_node(tmp_path: Path, disabled: str) -> None:
    settings = {f"Swarm.Transports.Security.{disabled}": False, "Experimental.Libp2pStreamMounting": True}
    options = {"libp2p": ["127.0.0.1:0"], "data_dir": tmp_path / "node", "expect": 1, "insecure": True}
    with running_kubo(tmp_path / "kubo", settings) as kubo, tauraft.Cluster(NAMESPACE, **options) as cluster:
        kubo.run("swarm", "connect", cluster.addresses[0])
        assert "Pong received" in kubo.run("ping", "-n", "1", cluster.peer_id)
        # kubo opens a stream to the node for each connection to this port.
        kubo.run(
            "p2p", "forward", "--allow-custom-protocol", PROTOCOL, "/ip4/127.0.0.1/tcp/0", f"/p2p/{cluster.peer_id}"
        )
        (listener,) = json.loads(kubo.run("p2p", "ls", "--enc=json"))["Listeners"]
        value = bytes(500_000)  # more than one yamux window
        payload = cbor2.dumps({16: "set", 64: {"key": "greeting", "value": value, "timeout": 60_000}})
        with socket.create_connection(("127.0.0.1", int(listener["ListenAddress"].split("/")[4])), TIMEOUT_S) as stream:
            stream.sendall(bytes.fromhex("01ec010000") + len(payload).to_bytes(8, "little") + b"\0" + payload)
            with stream.makefile("rb") as answer:
                assert cbor2.loads(answer.read()[14:]) == {"success": True}
        assert cluster.get("greeting") == value


@pytest.mark.parametrize("base", ["base32", "base36"])
def test_a_peer_id_that_go_prints_as_a_cid_is_understood(kubo: Kubo, base: str) -> None:
    assert meant_peer_id(kubo.run("id", "--peerid-base", base, "-f", "<id>")) == kubo.address.split("/")[-1]
