"""The automatic quota of real nodes: namespaces share a node's memory, and a restored cluster follows its new member."""

from __future__ import annotations

from pathlib import Path

import pytest

import tauraft
from tauraft.limits import MIB
from tests.cluster.harness import Processes
from tests.polling import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def memory(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list whose only item is the memory limit that the nodes of this process see."""
    limit = [400 * MIB]
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(processes.state))
    monkeypatch.setattr("tauraft.engine.memory.host_memory_bytes", lambda: limit)
    return limit


def test_the_first_write_has_a_quota_and_a_second_namespace_halves_it(tmp_path: Path) -> None:
    with tauraft.Node(data_dir=tmp_path / "d", preset="local") as node:
        first = node.cluster("/raft/first", force_bootstrap=True).start()
        first.kv.put("k", b"v")
        assert first.quota().quota_bytes == 100 * MIB
        second = node.cluster("/raft/second", force_bootstrap=True).start()
        assert second.quota().quota_bytes == 50 * MIB
        wait_until(lambda: first.quota().quota_bytes == 50 * MIB, "the first namespace gives up half")


def test_a_restored_cluster_adapts_its_quota_to_the_new_member(processes: Processes, memory: list[int]) -> None:
    backup = processes.directory / "backup.tar"
    with tauraft.Cluster(
        "/raft/test", data_dir=processes.directory / "old", preset="local", force_bootstrap=True
    ) as old:
        old.kv.put("k", b"v")
        backup.write_bytes(b"".join(old.backup()))
    restored = processes.tauraft("new", "restore", str(backup))
    assert restored.returncode == 0, restored.stderr
    memory[0] = 800 * MIB
    with tauraft.Cluster("/raft/test", data_dir=processes.directory / "new", preset="local") as new:
        wait_until(lambda: new.quota().quota_bytes == 200 * MIB, "the old member's memory no longer counts")
