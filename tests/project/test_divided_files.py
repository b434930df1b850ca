"""Tests that the option ``--divide-files``, which ``make test`` passes, loses no test and no failure."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.untimed]

ROOT = Path(__file__).parents[2]
NAMES = [f"test_{letter}" for letter in "abcdefgh"]
MODULE = """
import os

def note(event):
    with open("journal", "a") as journal:
        journal.write(f"{event} {__name__}\\n")

note("import")

def test_note():
    note("run")
"""


def run(folder: Path, *arguments: str, extra_test: str = "") -> tuple[int, list[str]]:
    """Return the exit status and the sorted journal of a run with two workers."""
    for name in NAMES:
        (folder / f"{name}.py").write_text(MODULE + (extra_test if name == NAMES[0] else ""), encoding="utf-8")
    plugins = ["--disable-plugin-autoload", "-p", "xdist.plugin", "-p", "tests.divided_files"]
    command = [sys.executable, "-m", "pytest", *plugins, "-n", "2", "--divide-files", f"--basetemp={folder / 'base'}"]
    done = subprocess.run([*command, *arguments], cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=False)
    return done.returncode, sorted((folder / "journal").read_text(encoding="utf-8").splitlines())


def test_each_file_is_imported_once_and_run_once(tmp_path: Path) -> None:
    assert run(tmp_path) == (0, [f"{event} {name}" for event in ("import", "run") for name in NAMES])


def test_a_test_that_the_command_line_names_is_run_once(tmp_path: Path) -> None:
    assert run(tmp_path, "test_a.py::test_note") == (0, ["import test_a", "import test_a", "run test_a"])


def test_a_crashed_worker_fails_the_run(tmp_path: Path) -> None:
    status, _ = run(tmp_path, extra_test="def test_crash(): os._exit(0)\ndef test_later(): pass\n")
    assert status == pytest.ExitCode.TESTS_FAILED
