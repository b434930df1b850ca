"""Tests the removal of a plugin's old class with real nodes, the command line and backups. Covers: SAFETY 62."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import tauraft
from tauraft.node.new_cluster import load_backup, read_archive
from tauraft.server.replica.maintenance.old_plugin_versions import OldVersions
from tauraft.server.replica.snapshots.compaction import Compaction
from tauraft.server.state_machine import Machine, load_plugins
from tauraft.storage.backup_file import BackupFile
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft_primitives.kv.messages import Items
from tests.polling import wait_until
from tests.simulator.plugin_upgrades import BOTH, NAME, Add, TallyV1, TallyV2

pytestmark = pytest.mark.slow


@pytest.fixture
def start(tmp_path):
    def start(*plugins):
        options = {"data_dir": str(tmp_path / "data"), "preset": "local", "force_bootstrap": True, "discovery": []}
        return tauraft.Cluster("/raft/old", plugins=list(plugins), **options)

    with start(TallyV1) as cluster:
        cluster.submit(Add("a"))
    return start


def printed_status(tmp_path: Path) -> str:
    command = [sys.executable, "-m", "tauraft", "-n", "/raft/old", "--data-dir", str(tmp_path / "data"), "status"]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


def test_the_status_says_when_the_old_class_can_be_removed(start, tmp_path):
    with start(*BOTH) as cluster:
        wait_until(lambda: cluster.status().old_versions_needed_by == {NAME: ()}, "no member needs version 1")
        assert f"old code  {NAME} before version 2 is no longer needed" in printed_status(tmp_path)
    with start(TallyV2) as cluster:
        assert cluster.submit(Add("a")) == 20


def test_a_graceful_shutdown_right_after_an_upgrade_leaves_a_snapshot_of_the_new_version(start, monkeypatch):
    monkeypatch.setattr(OldVersions, "_has_reliable_rows", lambda self: False)  # the background task comes too late
    with start(*BOTH) as cluster:
        wait_until(lambda: cluster.status().plugins[NAME] == 2, "version 2 is active")
    with start(TallyV2) as cluster:
        assert cluster.submit(Add("a")) == 20


def test_a_migration_that_is_edited_before_its_snapshot_is_refused(start, monkeypatch):
    class Edited(TallyV1, version=2):
        def upgrade(self, old, context):
            self.sums["a"] = 7

    monkeypatch.setattr(OldVersions, "_has_reliable_rows", lambda self: False)
    monkeypatch.setattr(Compaction, "take_last", AsyncMock())  # as after a kill
    with start(TallyV1, Edited) as cluster:
        wait_until(lambda: cluster.status().plugins[NAME] == 2, "version 2 is active")
        cluster.kv.put("later", b"")
    with monkeypatch.context() as patch:
        patch.setattr(Edited, "upgrade", lambda self, old, context: self.sums.__setitem__("a", 8))
        with (
            pytest.raises(tauraft.PluginMissing, match=f"the rows that the migration of {NAME} wrote"),
            start(TallyV1, Edited),
        ):
            pass
    with start(TallyV1, Edited) as cluster:
        assert cluster.submit(Add("a")) == 8


def test_the_error_for_a_backup_from_before_the_upgrade_says_that_it_needs_the_old_class(start, tmp_path):
    with start(TallyV1) as cluster:
        (tmp_path / "before.tar").write_bytes(b"".join(cluster.backup()))
    machine = Machine(load_plugins([TallyV2]))
    with pytest.raises(tauraft.PluginMissing, match="A backup that was taken before the upgrade always needs it"):
        load_backup(BackupFile(str(tmp_path / "before.tar")), SnapshotStore(str(tmp_path)), machine)


def test_the_keys_of_an_archive_are_read_without_any_class_of_its_plugin(start, tmp_path):
    with start(TallyV1) as cluster:
        cluster.kv.put("key", b"")
        (tmp_path / "archive.tar").write_bytes(b"".join(cluster.backup()))
    assert [entry.key for entry in read_archive(str(tmp_path / "archive.tar")).runner.answer(Items())] == ["key"]
