"""Checks on Linux that the code which runs on Windows needs nothing of POSIX."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.project.fresh_process import SOURCES

HERE = Path(__file__).parent


def imitated(directory: Path, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, HERE / "imitation.py", *arguments]
    environment = {"PYTHONPATH": os.pathsep.join(map(str, SOURCES.values()))}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=110)


def test_the_features_for_windows_work_without_posix_and_the_others_are_refused(address: str, tmp_path: Path) -> None:
    ran = imitated(tmp_path, HERE / "tour.py", address)
    assert ran.returncode == 0 and "Traceback" not in ran.stderr, ran.stderr


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("import fcntl", "Windows has no module named 'fcntl'"),
        ("import os; os.geteuid()", "no attribute 'geteuid'"),
        ("import os, socket; a, b = socket.socketpair(); os.write(a.fileno(), b'x')", "os.write fails for a socket"),
    ],
)
def test_the_imitation_of_windows_rejects_posix_in_tauraft(code: str, error: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(f"__name__ = 'tauraft.new'\n{code}", encoding="utf-8")
    assert error in imitated(tmp_path, "program.py").stderr
