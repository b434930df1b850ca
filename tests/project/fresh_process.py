"""Runs Python code in a process that has imported nothing yet."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import tauraft

ROOT = Path(tauraft.__file__).parent.parent
SOURCES = {
    "tauraft": ROOT,
    "tauraft_plugins": ROOT / "plugins",
    "tauraft_primitives": ROOT / "primitives",
    "tauraft_integrations": ROOT / "integrations",
}


def in_fresh_process(code: str, given: str = "") -> str:
    # Ignore the warnings that third-party imports and forking cause. They are not the subject of these tests.
    finished = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", code],
        input=given,
        capture_output=True,
        text=True,
        check=False,
        env={"PATH": "/usr/bin:/bin", "PYTHONPATH": ":".join(map(str, SOURCES.values()))},
    )
    assert finished.returncode == 0, finished.stderr
    return finished.stdout
