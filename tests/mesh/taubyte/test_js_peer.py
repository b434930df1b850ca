"""A stock js-libp2p peer uses `tauraft up --libp2p` through Taubyte's commands. This needs Node.js and npm's registry."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tauraft.keys import Key, Rank
from tests.cluster.harness import Processes
from tests.mesh.taubyte.peer import NAMESPACE, TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

KEY = Key(Rank.MEMBER, bytes(range(32)))
SERVED = {"advertised": True, "set": {"success": True}, "get": {"value": "hello", "found": True}}


@pytest.fixture(scope="module")
def script(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the peer's packages beside a copy of it, and return the path of that copy."""
    directory = shutil.copytree(Path(__file__).parent / "js", tmp_path_factory.mktemp("peer") / "js")
    subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=directory, check=True)
    return directory / "peer.mjs"


def tauraft_words(processes: Processes) -> list[str]:
    return ["-m", "tauraft", "--json", "-n", NAMESPACE, "--data-dir", str(processes.directory / "node")]


def start_node(processes: Processes, *options: str) -> str:
    """Start a node on a stock host, and return its address."""
    node = processes.start([*tauraft_words(processes), "up", "--libp2p", "127.0.0.1:0", "--expect", "1", *options])
    return json.loads(node.line(TIMEOUT_S))["addresses"][0]


def set_and_get(script: Path, address: str, value: str, secret: bytes = b"", security: str = "noise") -> dict[str, Any]:
    words = ["node", script, security, address, NAMESPACE, "greeting", value, secret.hex()]
    return json.loads(subprocess.run(words, stdout=subprocess.PIPE, check=True, timeout=3 * TIMEOUT_S).stdout)


def stored(processes: Processes) -> str:
    return json.loads(processes.start([*tauraft_words(processes), "kv", "get", "greeting"]).line(TIMEOUT_S))["value"]


@pytest.mark.parametrize("security", ["noise", "tls"])
def test_a_peer_sets_and_gets_a_key_in_a_cluster_without_a_key(
    script: Path, processes: Processes, security: str
) -> None:
    assert set_and_get(script, start_node(processes, "--insecure"), "hello", security=security) == SERVED
    assert stored(processes) == "hello"


def test_only_a_peer_with_the_key_sets_and_gets_a_key(script: Path, processes: Processes, tmp_path: Path) -> None:
    key_file = tmp_path / "members.key"
    key_file.touch(0o600)
    key_file.write_bytes(KEY.encode())
    address = start_node(processes, "--key-file", str(key_file))

    client_digits = KEY.derive(Rank.CLIENT).encode().decode().removeprefix("client:")
    assert set_and_get(script, address, "hello", bytes.fromhex(client_digits[:64])) == SERVED
    for secret in b"", b"w" * 32:
        answers = set_and_get(script, address, "changed", secret)
        assert (answers["set"]["code"], answers["get"]["code"]) == ("wrong-key", "wrong-key")
    assert stored(processes) == "hello"
