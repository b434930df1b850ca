"""Disposable replicas of the previous release and of this tree replace each other, and share one backup folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tauraft.server.state_machine.levels import NEWEST
from tests.cluster.harness import Processes, Worker
from tests.cluster.release_trees import of_tree, tree_of
from tests.polling import wait_until
from tests.released.releases import LEVELS, PREVIOUS

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

TIMEOUT_S = 120


@pytest.fixture
def released(processes: Processes, tmp_path: Path) -> Processes:
    (tmp_path / "backups").mkdir()
    return of_tree(processes, tree_of(PREVIOUS, tmp_path / "released"))


def start(version: Processes, disk: str, folder: str = "backups", **options: Any) -> Worker:
    """Start a replica, which writes the name of its disk as a key."""
    options |= {"data_dir": str(version.directory / disk), "backup_url": str(version.directory / folder)}
    options |= {"disposable": True, "backup_interval": 1, "expect": 1, "encryption_key": "ab" * 32}
    replica = version.begin(start_timeout=TIMEOUT_S, **options)
    replica.answer(TIMEOUT_S)
    is_ready = "any(one.is_ready for one in cluster.status().members if one.peer_id == cluster.peer_id)"
    wait_until(lambda: replica.ask(is_ready), "the replica is ready", timeout_s=TIMEOUT_S)
    replica.ask(f"cluster.kv.put({disk!r}, b'') and None")
    return replica


def stop(replica: Worker) -> None:
    replica.ask("cluster.close() or cluster.wait_until_stopped()", TIMEOUT_S)  # raises if the final backup has failed
    assert replica.end() == 0


def keys(replica: Worker) -> str:
    return str(replica.ask("''.join(entry.key for entry in cluster.kv.items(''))"))


def test_a_rolling_upgrade_keeps_the_cluster_and_its_backups(processes: Processes, released: Processes) -> None:
    old = [start(released, disk) for disk in "abc"]
    cluster_id, new = old[0].ask("cluster.status().cluster_id"), []
    for replica, disk in zip(old, "def", strict=True):
        new.append(start(processes, disk))
        stop(replica)
    assert {one.ask("cluster.status().cluster_id") for one in new} == {cluster_id}
    wait_until(lambda: new[0].ask("cluster.status().level") == NEWEST, "the level rises", timeout_s=TIMEOUT_S)
    for replica in new:
        stop(replica)
    assert keys(start(processes, "g")) == "abcdefg"


def test_each_version_joins_the_other_and_restores_its_folder(processes: Processes, released: Processes) -> None:
    disks = iter("abcdef")
    for versions in (released, processes), (processes,), (released,), (processes, released):
        for replica in [start(version, next(disks), max_level=LEVELS[PREVIOUS]) for version in versions]:
            stop(replica)
    assert keys(start(processes, "g")) == "abcdefg"


def test_a_superseded_disk_of_the_release_gives_way(processes: Processes, released: Processes) -> None:
    first = start(released, "a")
    wait_until(lambda: first.ask("cluster.status().backup_age_s") is not None, "there is a backup", timeout_s=TIMEOUT_S)
    stop(first)
    stop(start(processes, "b"))
    assert keys(start(processes, "a")) == "ab"


def test_an_upgraded_disk_gives_way_at_a_link_to_its_folder(
    processes: Processes, released: Processes, tmp_path: Path
) -> None:
    (tmp_path / "link").symlink_to("backups")
    stop(start(released, "a"))
    stop(start(processes, "a"))
    stop(start(processes, "b", "link"))
    assert keys(start(processes, "a", "link")) == "ab"
