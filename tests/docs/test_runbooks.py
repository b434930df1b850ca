"""Runs the commands of the manual's runbooks for backups in a shell, as they are written."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import tauraft
from tauraft.storage.data_dir import default_data_directory
from tests.docs.runbooks import steps_of
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
TIMEOUT_S = 150


def run(script: str, **variables: str) -> str:
    environment = {**os.environ, **variables, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    output = Path("output")
    with output.open("w") as file:
        shell = subprocess.Popen(["sh", "-ec", script], env=environment, stdout=file, start_new_session=True)
    try:
        assert shell.wait(TIMEOUT_S) == 0, output.read_text()
    finally:
        with suppress(ProcessLookupError):  # a script that fails leaves its node running
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
    return output.read_text()


def node(url: str, **options: str) -> tauraft.Cluster:
    return tauraft.Cluster("/raft/app", backup_url=url, expect=1, preset="local", backup_interval=1, **options)


def keys_of(cluster: tauraft.Cluster) -> list[str]:
    return [entry.key for entry in cluster.kv.items("")]


@pytest.fixture
def production(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tauraft.Cluster]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    Path("old").mkdir()
    with node("old") as cluster:
        cluster.kv.put("monday", b"")
        Path("app.tar").write_bytes(b"".join(cluster.backup()))
        cluster.kv.put("tuesday", b"")
        wait_until(
            lambda: cluster.status().backup_age_s is not None, "the first backup is complete", timeout_s=TIMEOUT_S
        )
        yield cluster


def test_a_rehearsal_shows_the_backup_and_leaves_production_alone(production: tauraft.Cluster) -> None:
    [step] = steps_of("Rehearsing a restore")
    output = run(step)
    assert "monday" in output and "tuesday" not in output
    assert keys_of(production) == ["monday", "tuesday"] and len(list(Path("old").glob("*/claim-*"))) == 1


def test_a_rehearsed_recovery_leaves_production_alone(production: tauraft.Cluster) -> None:
    production.close()
    shutil.copytree(default_data_directory("/raft/app"), "drill")
    [step] = steps_of("Rehearsing a recovery")
    with node("old") as original:
        original.kv.put("wednesday", b"")
        output = run(step, TAURAFT_STATE_DIR=os.path.abspath("other-host"))
        assert "tuesday" in output and "wednesday" not in output
        assert "wednesday" in keys_of(original) and len(list(Path("old").glob("*/claim-*"))) == 1


def test_new_nodes_restore_from_the_new_bucket_after_a_move(production: tauraft.Cluster) -> None:
    copy, check = steps_of("Moving to another bucket")
    assert "displaces: no other cluster" in run(copy, OLD="old", NEW="new")
    production.close()
    with node("new") as moved:
        wait_until(lambda: moved.status().backup_age_s is not None, "the member has read the new folder")
        assert "backup" in run(check)
    with node("new", data_dir="replacement") as restored:
        assert keys_of(restored) == ["monday", "tuesday"]


def test_new_nodes_restore_the_earlier_backup_after_going_back(production: tauraft.Cluster) -> None:
    production.close()
    for _ in range(2):  # the first time must leave nothing in the way
        for step in steps_of("Going back to an earlier backup"):
            run(step, TAURAFT_BACKUP_URL="old")
        with node("old") as restored:
            assert keys_of(restored) == ["monday"]
            restored.kv.put("another mistake", b"")
