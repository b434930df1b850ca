"""Runs the command line against a node, and provides the `shell` fixture."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.quick_python import QuickPython, run

NAMESPACE = "/raft/commands"


class Shell:
    """Runs `tauraft` for one data directory."""

    def __init__(self, directory: Path) -> None:
        self.data_dir = directory / "node"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("TAURAFT_")} | {
            "TAURAFT_STATE_DIR": str(directory)
        }

    def command(self, *arguments: str) -> list[str]:
        target = ["-n", NAMESPACE, "--data-dir", str(self.data_dir)]
        return [sys.executable, "-m", "tauraft", *target, *arguments]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run(self.command(*arguments), text=True, timeout=60, env=self.environment)

    def json(self, *arguments: str) -> dict[str, object]:
        done = self.run("--json", *arguments)
        assert done.returncode == 0, done.stderr
        found: dict[str, object] = json.loads(done.stdout)
        return found


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    shell = Shell(tmp_path_factory.mktemp("state"))
    node = QuickPython(
        shell.command("--json", "up", "--preset", "local"), stdout=subprocess.PIPE, text=True, env=shell.environment
    )
    assert node.stdout is not None
    try:
        ready = json.loads(node.stdout.readline())
        assert ready["event"] == "ready"
        assert set(ready) == {"event", "namespace", "peer_id", "pid", "addresses", "state"}
        yield shell
        node.send_signal(signal.SIGTERM)
        assert node.wait(20) == 0, "SIGTERM is a clean close"
    finally:
        node.kill()
        node.wait()
        node.stdout.close()
