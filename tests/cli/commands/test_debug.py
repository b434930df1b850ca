"""Tests that `tauraft debug` writes a file for bug reports that does not reveal the application's names."""

from __future__ import annotations

import json
import re
import socket
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Table, applies
from tests.polling import wait_until


def files_in(file: Path) -> dict[str, str]:
    with tarfile.open(file) as archive:
        return {Path(name).name: archive.extractfile(name).read().decode() for name in archive.getnames()}  # type: ignore[union-attr]


@pytest.mark.slow
def test_the_debug_report_has_status_and_metrics_but_no_names_or_values(tmp_path: Path) -> None:
    with tauraft.Cluster("/raft/payroll", data_dir=tmp_path / "node", discovery=[], expect=1) as cluster:
        cluster.queue("salaries").put(b"4,000")
        cluster.kv.put("password", b"secret")
        file = tmp_path / "report.tar.gz"
        command = ["-n", "/raft/payroll", "--data-dir", str(tmp_path / "node"), "debug", str(file)]
        done = CliRunner().invoke(root, command, catch_exceptions=False)
        assert done.exit_code == 0 and "doctor.json" in done.stdout
        with pytest.raises(Refused, match="exists; nothing was written"):
            CliRunner().invoke(root, command, catch_exceptions=False)
        peer_id = cluster.peer_id
    found = files_in(file)
    whole = "\n".join(found.values())
    for name in (
        "payroll",
        "salaries",
        "4,000",
        "password",
        "secret",
        peer_id,
        peer_id[-6:],
        f'"{socket.gethostname()}"',
    ):
        assert name not in whole, name
    status = json.loads(found["status.json"])
    assert status["state"] == "leader" and status["members"][0]["peer_id"] == status["leader"]["peer_id"]
    assert 'state="ready"} 1' in found["metrics.txt"]


@dataclass(frozen=True, slots=True)
class Pay(Command[None], fsm="globex.wages"):
    name: str


class Wages(FSM, name="globex.wages"):
    bonuses: Table[str, int]

    @applies(Pay)
    def pay(self, command: Pay, context: Context) -> None:
        self.bonuses[command.name] = 1


@pytest.mark.slow
def test_the_debug_report_describes_a_failing_backup_without_labels_paths_or_plugins(tmp_path: Path) -> None:
    folder, file = tmp_path / "acme production", tmp_path / "report.tar.gz"
    folder.mkdir()
    options: dict[str, Any] = {
        "label": "frankfurt",
        "backup_url": str(folder),
        "backup_interval": 1,
        "plugins": [Wages],
    }
    with tauraft.Cluster("/raft/payroll", data_dir=tmp_path / "node", discovery=[], expect=1, **options) as cluster:
        wait_until(lambda: cluster.status().backup_age_s is not None, "there is a backup", timeout_s=60)
        folder.rename(tmp_path / "gone")
        cluster.submit(Pay("ada"))
        wait_until(lambda: any("acme" in one for one in cluster.status().warnings), "backups fail", timeout_s=60)
        command = ["-n", "/raft/payroll", "--data-dir", str(tmp_path / "node"), "debug", str(file)]
        assert CliRunner().invoke(root, command, catch_exceptions=False).exit_code == 0
    found = files_in(file)
    assert (
        re.findall(f"acme|production|frankfurt|payroll|globex|wages|bonuses|{tmp_path.name}", "".join(found.values()))
        == []
    )
    assert any("backup" in one["text"] for one in json.loads(found["doctor.json"])["findings"])
    assert json.loads(found["status.json"])["plugins"].keys() >= {"tauraft.kv", "tauraft.locks"}
