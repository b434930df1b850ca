"""How long a command waits for the node on this host."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from tauraft import Cluster, NoLeader
from tauraft.cli import target
from tauraft.cli.commands import cluster as commands
from tauraft.cli.main import root
from tauraft.storage.data_dir import DataDirectory


def test_a_command_with_time_to_connect_waits_for_a_node_that_is_still_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target, "DEFAULT_TIMEOUT_S", 0.1)
    absent = target.Target("/raft/none", data_dir=str(tmp_path))
    with pytest.raises(NoLeader, match=r"within 0\.3 s"), absent.client(stale=True, connect_s=0.3):
        pass


def can_stop(directory: Path) -> Result:
    """Run `can-stop` with a wait that is longer than the time limit of a test."""
    return CliRunner().invoke(root, ["-n", "/raft/test", "--data-dir", str(directory), "can-stop", "--wait", "3600"])


def test_can_stop_does_not_wait_if_no_node_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "NODE_START_S", 0.1)
    with pytest.raises(NoLeader, match="no process runs a node"):
        raise can_stop(tmp_path).exception


def test_can_stop_ends_its_wait_when_the_node_exits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(target, "DEFAULT_TIMEOUT_S", 0.1)
    monkeypatch.setattr(commands, "NODE_START_S", 0.1)
    monkeypatch.setattr(commands, "CHECK_NODE_S", 0.1)
    starting = DataDirectory.prepare(tmp_path)
    assert starting.try_lock()

    def exit_after_the_check(*arguments: object) -> None:
        target.must_have_node(*arguments)
        starting.close()

    monkeypatch.setattr(commands, "must_have_node", exit_after_the_check)
    with pytest.raises(NoLeader, match="no process runs a node"):
        raise can_stop(tmp_path).exception


def test_can_stop_waits_for_a_node_that_was_just_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "NODE_START_S", 60)
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(can_stop, tmp_path)
        with Cluster("/raft/test", data_dir=tmp_path, discovery=[], force_bootstrap=True):
            assert "only voter" in asked.result().output
