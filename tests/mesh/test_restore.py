"""A backup can be restored for a member that runs on the application's host, as docs/reference/libp2p-details.md says."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import tauraft
from tests.cluster.harness import Processes
from tests.mesh.hosts import host_in_thread

pytestmark = pytest.mark.slow

NAMESPACE = "/raft/test"


def member(host: Any, data_dir: Path, **options: Any) -> tauraft.Cluster:
    return tauraft.Cluster(NAMESPACE, host=host, data_dir=data_dir, preset="local", timeout=60, **options)


def command(processes: Processes, directory: str, *words: str) -> None:
    done = processes.tauraft(directory, *words)
    assert done.returncode == 0, done.stderr


def back_up(processes: Processes, host: Any) -> str:
    """Run a member in the directory "old", and return the path of a backup that lacks its last write."""
    backup = str(processes.directory / "backup.tar")
    with member(host, processes.directory / "old", force_bootstrap=True) as cluster:
        cluster.kv.put("greeting", b"hello")
        command(processes, "old", "backup", backup)
        cluster.kv.put("greeting", b"later")
    return backup


@pytest.mark.parametrize("directory", ["old", "new"])
def test_a_backup_is_restored_into_a_directory_that_the_host_has_used(processes: Processes, directory: str) -> None:
    data_dir = processes.directory / directory
    with host_in_thread("a") as (host, _):
        backup = back_up(processes, host)
        if directory == "new":
            with pytest.raises(tauraft.NoLeader):
                member(host, data_dir, expect=3).start(3)  # the other members are lost too
        command(processes, directory, "set-aside")
        command(processes, directory, "restore", backup)
        with member(host, data_dir, expect=3) as cluster:
            assert cluster.get("greeting") == b"hello"
            assert [one.peer_id for one in cluster.members()] == [str(host.get_id())]


def test_a_directory_that_the_restore_has_created_is_refused_with_advice(processes: Processes) -> None:
    with host_in_thread("a") as (host, _):
        command(processes, "restored", "restore", back_up(processes, host))
        with pytest.raises(tauraft.errors.DataDirectoryError, match="To restore a backup"):
            member(host, processes.directory / "restored").start()
