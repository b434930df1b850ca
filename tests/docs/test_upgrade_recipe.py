"""Follows the steps of docs/reference/older-versions.md for a directory that 0.6.0 wrote with a nondeterministic plugin."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.release_trees import SOURCES, tree_of
from tests.docs.pages import DOCS, snippets

pytestmark = pytest.mark.slow

PLUGIN = """
import time
from dataclasses import dataclass
from tauraft.commands import Put
from tauraft.fsm import FSM, Command, Context, applies

@dataclass(frozen=True, slots=True)
class Stamp(Command[None], fsm="test.stamps"):
    pass

class Stamps(FSM, name="test.stamps"):
    @applies(Stamp)
    def stamp(self, command: Stamp, context: Context) -> None:
        context.run(Put("stamp", str({clock}).encode()))
"""

# It stays until stdin closes, and then exits without closing its cluster, as after SIGTERM without ``signals=True``.
PROGRAM = """
import os, sys, time, stamps, tauraft
with tauraft.Cluster("/raft/app", expect=1, plugins=[stamps.Stamps]) as cluster:
    if sys.argv[1] == "write":
        cluster.kv.put("other", "kept")
        cluster.submit(stamps.Stamp())
        time.sleep(3)  # 0.6.0 saves the digests that reveal a difference once a second
    print(cluster.kv.get("other").value.decode(), cluster.kv.get("stamp").value.decode(), flush=True)
    sys.stdin.read()
    os._exit(0)
"""


class Host:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._new = os.environ | {"TAURAFT_STATE_DIR": str(directory / "state"), "PYTHONPATH": str(directory)}
        tree = tree_of("05bfb68", directory / "released")
        folders = [directory, tree, *(tree / folder for folder in SOURCES[1:])]
        self._old = self._new | {"PYTHONPATH": os.pathsep.join(map(str, folders))}

    def write_with_the_release(self, *, takes_snapshot: bool) -> list[str]:
        (self._directory / "stamps.py").write_text(PLUGIN.format(clock="time.time_ns()"))
        command = [sys.executable, "-c", PROGRAM, "write"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=self._old, cwd=self._directory, text=True, **pipes) as program:
            written = program.stdout.readline().split()
            if takes_snapshot:
                self._run(self._old, *printed_command("snapshot")).check_returncode()
        (self._directory / "stamps.py").write_text(PLUGIN.format(clock="context.wall_time"))
        assert written[0] == "kept"
        return written

    def run_upgraded(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self._run(self._new, *arguments)

    def _run(self, environment: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, *arguments]
        return subprocess.run(
            command, env=environment, cwd=self._directory, input="", capture_output=True, text=True, timeout=100
        )


def printed_command(name: str) -> list[str]:
    (line,) = [
        one.text for one in snippets(DOCS / "reference/older-versions.md", "console") if f"/raft/app {name}" in one.text
    ]
    return ["-m", *shlex.split(line.removeprefix("$ "))]


def test_a_snapshot_before_the_upgrade_keeps_the_written_values(tmp_path: Path) -> None:
    host = Host(tmp_path)
    written = host.write_with_the_release(takes_snapshot=True)
    started = host.run_upgraded("-c", PROGRAM, "read")
    assert started.stdout.split() == written, started.stderr


def test_without_a_snapshot_the_start_replaces_the_written_values_and_logs_that(tmp_path: Path) -> None:
    host = Host(tmp_path)
    _, stamp = host.write_with_the_release(takes_snapshot=False)
    started = host.run_upgraded("-c", PROGRAM, "read")
    assert "gave tauraft.kv other rows" in started.stderr and started.returncode == 0, started.stderr
    other, replayed = started.stdout.split(maxsplit=1)
    assert other == "kept" and replayed.strip() != stamp
