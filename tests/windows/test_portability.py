"""Checks on Linux that the code which runs on Windows needs nothing of POSIX."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from tauraft.util.system import CHECK_SIGNALS_S, InterruptibleLock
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


@pytest.mark.parametrize("timeout_s", [0, 1.5 * CHECK_SIGNALS_S])
def test_an_interruptible_lock_waits_for_its_whole_timeout(timeout_s: float) -> None:
    lock = InterruptibleLock()
    assert lock.acquire(False) and not lock.acquire(False)
    began_s = time.monotonic()
    assert not lock.acquire(True, timeout_s)
    assert time.monotonic() - began_s >= timeout_s


@pytest.mark.parametrize("timeout_s", [-1, 2 * threading.TIMEOUT_MAX])
def test_an_interruptible_lock_is_acquired_when_another_thread_releases_it(timeout_s: float) -> None:
    lock = InterruptibleLock()
    lock.acquire()
    (releaser := threading.Timer(1.5 * CHECK_SIGNALS_S, lock.release)).start()
    assert lock.acquire(True, timeout_s)
    releaser.join()
