"""Tests that `tauraft debug` writes a file for bug reports that does not reveal the application's names."""

from __future__ import annotations

import json
import socket
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.commands.debug import Disguise
from tauraft.cli.main import root
from tauraft.errors import Refused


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
    with tarfile.open(file) as archive:
        found = {Path(name).name: archive.extractfile(name).read().decode() for name in archive.getnames()}  # type: ignore[union-attr]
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


def test_anonymization_maps_the_same_name_to_the_same_alias() -> None:
    disguise = Disguise()
    assert disguise.name("db", "host") == disguise.name("db", "queue") == "host-1"
    assert (
        disguise.text("db and db-2 at 10.1.2.3, 127.0.0.1, 10.1.2.3")
        == "host-1 and db-2 at address-2, 127.0.0.1, address-2"
    )
