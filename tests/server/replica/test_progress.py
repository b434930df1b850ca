"""Long work logs its progress at intervals, and short work logs nothing."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.fsm.tables.loading import RowLoader
from tauraft.limits import SECOND_NS
from tauraft.node.namespace import Namespace
from tauraft.server.replica import Progress
from tests.server.replica.cluster import ManualClock


def lines(caplog: pytest.LogCaptureFixture, namespace: str | None, seconds: int, unit: str = "rows") -> list[str]:
    clock = ManualClock()
    progress = Progress(clock.monotonic_ns, namespace, "loading", unit)
    with caplog.at_level(logging.INFO, "tauraft.progress"):
        for second in range(1, seconds + 1):
            clock.now_ns += SECOND_NS
            progress.advance(second * 100_000, seconds * 100_000)
    return caplog.messages


def test_long_work_is_logged_at_intervals_and_at_its_end(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, "/raft/a", 10) == [
        "/raft/a: loading: 20% of 1,000,000 rows",
        "/raft/a: loading: 70% of 1,000,000 rows",
        "/raft/a: loading: 100% of 1,000,000 rows, in 10 s",
    ]


def test_bytes_are_shown_in_megabytes(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, "/raft/a", 4, "bytes")[0] == "/raft/a: loading: 50% of 0.4 MB"


def test_short_work_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, "/raft/a", 2) == []


def test_work_without_a_namespace_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, None, 10) == []


@pytest.fixture
def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a backup of the cluster in the sibling directory ``data``, and make even short work log its progress."""
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr("tauraft.server.replica.snapshots.progress.QUIET_NS", 0)
    monkeypatch.setattr("tauraft.storage.parquet.ROW_GROUP_ROWS", 5)
    monkeypatch.setattr("tauraft.storage.backup_file._COPY_BYTES", 500)
    monkeypatch.setattr("tauraft.server.state_machine.image.SNAPSHOT_WRITE_BYTES", 500)
    with tauraft.Cluster("/raft/long", data_dir=tmp_path / "data") as cluster:
        cluster.kv.put("key", b"value")
        (tmp_path / "backup.tar").write_bytes(b"".join(cluster.backup()))
    return tmp_path / "backup.tar"


@pytest.mark.slow
def test_a_restore_prints_each_phase_unless_its_output_is_json(backup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # remove pytest's handlers

    def restore(name: str, *options: str) -> str:
        result = CliRunner().invoke(root, [*options, "--data-dir", str(backup.parent / name), "restore", str(backup)])
        assert result.exit_code == 0, result.output
        return result.stderr

    printed = restore("one")
    for phase in ("copying the backup", "loading a snapshot", "writing the new cluster's state"):
        assert f"tauraft: /raft/long: {phase}: 100% of " in printed
    assert restore("other", "--json") == ""


@pytest.mark.slow
def test_a_starting_node_gives_its_progress_as_the_reason_for_waiting(
    backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    namespaces: list[Namespace] = []
    reasons, run, add = [], Namespace.run, RowLoader.add

    async def noted(namespace: Namespace, transport: Any) -> None:
        namespaces.append(namespace)
        await run(namespace, transport)

    def asking(*arguments: Any) -> None:
        reasons.append(namespaces[0].unavailable_reason)
        add(*arguments)

    monkeypatch.setattr(Namespace, "run", noted)
    monkeypatch.setattr(RowLoader, "add", asking)
    with tauraft.Cluster("/raft/long", data_dir=backup.parent / "data"):
        assert reasons[-1].startswith("waiting: loading a snapshot: ") and len(set(reasons)) > 2
