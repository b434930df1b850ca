"""Two processes on copies of one data directory are noticed, and a directory that has only moved starts (SAFETY 7)."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner

from tauraft import Cluster, DataDirectoryError
from tauraft.cli.main import root
from tauraft.node import copies
from tauraft.transport.libp2p.transport import Libp2pTransport
from tests.http.nodes import PATIENCE_S, free_address
from tests.polling import wait_until

NAMESPACE = "/raft/copied"


class Nodes:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack

    def start(self, name: str, **options: Any) -> Cluster:
        options = {"discovery": [], "preset": "local", "force_bootstrap": "peers" not in options} | options
        cluster = Cluster(NAMESPACE, data_dir=self.directory / name, **options)
        return self._stack.enter_context(closing(cluster)).start(PATIENCE_S)

    def copy(self, name: str) -> None:
        ignored = shutil.ignore_patterns("socket", "projection", "*.tmp")
        shutil.copytree(self.directory / name, self.directory / "copy", ignore=ignored)


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setattr(copies, "START_DELAY_S", PATIENCE_S)
    with ExitStack() as stack:
        yield Nodes(tmp_path, stack)


def warns_of_a_copy(cluster: Cluster) -> bool:
    return any("has the identity of the node" in text for text in cluster.status().warnings)


@pytest.mark.slow
def test_a_copy_is_refused_before_it_acts_and_the_original_keeps_running(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = nodes.start("a")
    find_copies = Libp2pTransport.find_copies

    async def find_slowly(transport, places):
        await trio.sleep(2)  # a copy that did not wait for the result would have started by then
        return await find_copies(transport, places)

    monkeypatch.setattr(Libp2pTransport, "find_copies", find_slowly)
    nodes.copy("a")
    (log,) = (nodes.directory / "copy").glob("raft-copied/log")
    before = {file: file.read_bytes() for file in log.iterdir()}
    for _ in range(2):
        with pytest.raises(DataDirectoryError, match=r"already runs the node .* is a copy"):
            nodes.start("copy")
    assert {file: file.read_bytes() for file in log.iterdir()} == before
    wait_until(lambda: warns_of_a_copy(original), "the original warns", timeout_s=60)
    original.kv.put("still", "working")
    original.close()
    assert not warns_of_a_copy(nodes.start("a"))


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("b", "copy"), ("copy", "b")])
def test_the_later_of_two_copies_stops_after_learning_the_others_address(nodes: Nodes, first: str, second: str) -> None:
    leader = nodes.start("a")
    peers = list(leader.addresses)
    nodes.start("b", peers=peers).close()
    nodes.copy("b")
    running = nodes.start(first, peers=peers)
    wait_until(
        lambda: running.addresses in [member.addresses for member in leader.members()], "the new address", timeout_s=60
    )
    with pytest.raises(DataDirectoryError, match="is a copy"):
        nodes.start(second, peers=peers, on_close="leave").wait_until_stopped()
    running.kv.put("still", "working")
    assert running.peer_id in [member.peer_id for member in leader.members()]


def test_copy_and_original_both_warn_if_the_original_starts_later(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copies, "FIRST_PAUSE_S", 0.05)
    monkeypatch.setattr(copies, "LONGEST_PAUSE_S", 0.1)
    listen = [free_address()]
    nodes.start("a", listen=listen).close()
    nodes.copy("a")
    both = nodes.start("copy"), nodes.start("a", listen=listen)
    wait_until(lambda: all(map(warns_of_a_copy, both)), "both warn", timeout_s=60)


@pytest.mark.slow
@pytest.mark.parametrize("at_old_address", ["nothing", "another node", "silence", "itself"])
def test_a_node_starts_from_a_moved_directory_without_a_copy_warning(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, at_old_address: str
) -> None:
    address = free_address()
    with closing(nodes.start("a", listen=[address])) as original:
        original.kv.put("kept", "yes")
    nodes.copy("a")
    with ExitStack() as stack:
        if at_old_address == "another node":
            nodes.start("stranger", listen=[address])
        elif at_old_address == "silence":
            monkeypatch.setattr(copies, "START_DELAY_S", 0.05)
            stack.enter_context(socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))))
        elif at_old_address == "itself":  # as if the old address were forwarded to the new one
            monkeypatch.setattr(copies.CopyCheck, "_foreign", lambda check, addresses: [*addresses])
        moved = nodes.start("copy", listen=[address if at_old_address == "itself" else free_address()])
        assert moved.kv.get("kept").value == b"yes" and not warns_of_a_copy(moved)


def test_a_damaged_record_does_not_prevent_a_start(nodes: Nodes) -> None:
    nodes.start("a").close()
    (nodes.directory / "a/last-run").write_bytes(b"\xff\n\0\n/ip4/\nnonsense")
    nodes.start("a")


def test_a_recovered_copy_runs_beside_the_original(nodes: Nodes) -> None:
    nodes.start("a").kv.put("kept", "yes")
    nodes.copy("a")
    done = CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", str(nodes.directory / "copy"), "recover", "--yes"])
    assert done.exit_code == 0, done.output
    assert nodes.start("copy").kv.get("kept").value == b"yes"


@pytest.mark.parametrize("flags", [["--dry-run"], []])
def test_a_copy_is_still_refused_after_a_recovery_that_did_nothing(nodes: Nodes, flags: list[str]) -> None:
    nodes.start("a").kv.put("kept", "yes")
    nodes.copy("a")
    CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", str(nodes.directory / "copy"), "recover", *flags])
    with pytest.raises(DataDirectoryError, match="is a copy"):
        nodes.start("copy")
