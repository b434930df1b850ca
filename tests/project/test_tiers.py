"""Tests that ``tests/tiers.py`` keeps other workers away from a test that runs alone."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TESTS = """
import time
import pytest

def work(name):
    for word in ("begin", "end"):
        with open("journal", "a") as journal:
            print(word, name, file=journal)
        time.sleep(0.03)

@pytest.fixture
def processes(): pass

@pytest.mark.alone
def test_marked(): work("alone")

def test_quick_with_processes(processes): work("alone")

@pytest.mark.parametrize("number", range(100))
def test_other(number): work("other")
"""


@pytest.mark.slow
def test_only_the_tests_that_need_not_run_alone_overlap(tmp_path: Path) -> None:
    (tmp_path / "test_some.py").write_text(TESTS, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-n", "3", "-p", "tests.tiers", f"--basetemp={tmp_path / 'base'}"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
    journal = (tmp_path / "journal").read_text(encoding="utf-8")
    assert "begin other\nbegin other\n" in journal
    between = journal.split("begin alone\nend alone\n")
    assert [part.count("begin") - part.count("end") for part in between] == [0, 0, 0]
