"""Tests that the demo runs real processes, kills the leader, and reports what it measured."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tauraft.cli.commands.demo import Verdict, story
from tests.docs.outputs import ANY_NUMBER, matches, shown_outputs
from tests.docs.pages import ROOT
from tests.polling import wait_until
from tests.processes import is_alive


@pytest.mark.slow
def test_the_demo_survives_a_leader_kill_and_matches_the_readme(tmp_path: Path) -> None:
    """The demo kills the leader with SIGKILL. No acknowledged write may be lost, and tokens must keep increasing."""
    done = subprocess.run(
        [sys.executable, "-m", "tauraft", "demo", "--seconds", "6", "--json"],
        capture_output=True,
        text=True,
        timeout=250,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    verdict = json.loads(done.stdout)
    assert verdict["ok"] is True
    assert verdict["acknowledged_writes"] > 0
    assert verdict["missing_writes"] == 0
    assert verdict["tokens_increase"] is True
    assert verdict["gap_around_kill_ms"] > 0
    assert list(tmp_path.iterdir()) == [], "the demo left something behind"

    (shown,) = [one for one in shown_outputs(ROOT / "README.md") if one.command == "make demo"]
    printed = story(Verdict(**verdict))  # the demo's final output without --json
    assert matches(shown.text, printed, ANY_NUMBER), f"{shown.where}:\n{printed}"


@pytest.mark.slow
def test_a_demo_that_is_killed_leaves_no_node_running(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tauraft", "demo"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env={**os.environ, "TMPDIR": str(tmp_path)}) as demo:
        try:
            wait_until(lambda: len(list(tmp_path.glob("*/node-*/socket"))) == 3, "the nodes run", timeout_s=60)
            nodes = psutil.Process(demo.pid).children()
        finally:
            demo.kill()
    assert len(nodes) == 3
    try:
        wait_until(lambda: not any(is_alive(node.pid) for node in nodes), "they have ended", timeout_s=30)
    finally:
        for node in nodes:
            if is_alive(node.pid):
                node.kill()
