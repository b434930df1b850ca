"""Tests that ``tools.suites`` repeats only the tests that ``known.py`` names."""

from __future__ import annotations

import os
import subprocess
import sys
import unittest
from pathlib import Path

import pytest

from tests.project.fresh_process import ROOT
from tools.suites import known_runner
from tools.suites.known import REPEATS, Suite, reasons_by_test


def test_a_pattern_that_matches_no_test_is_an_error_only_in_a_whole_suite() -> None:
    patterns = {"here": "one reason", "gone": "another reason"}
    assert reasons_by_test(patterns, ["test_here", "test_other"], is_whole_suite=False) == {"test_here": "one reason"}
    with pytest.raises(LookupError, match="'gone'"):
        reasons_by_test(patterns, ["test_here", "test_other"], is_whole_suite=True)


@pytest.mark.parametrize(("failures", "failed"), [(REPEATS, ["other"]), (REPEATS + 1, ["named", "other"])])
def test_the_django_runner_repeats_only_named_tests_and_says_so(
    failures: int, failed: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Case(unittest.TestCase):
        runs = 0

        def named(self) -> None:
            self.runs += 1
            assert self.runs > failures

        other = named

    monkeypatch.setenv("SUITE", "acme")
    monkeypatch.setattr(known_runner, "SUITES", {"acme": Suite("acme", "1", (), timing_dependent={"named$": "a race"})})
    runner = known_runner.Runner(verbosity=0)
    monkeypatch.setattr(runner, "load_tests_for_label", lambda *_: [Case("named"), Case("other")])
    result = runner.build_suite().run(unittest.TestResult())
    assert [test.id().rpartition(".")[2] for test, _ in result.failures] == failed
    assert capsys.readouterr().out.count("Case.named: a race") == REPEATS


def test_the_pytest_plugin_marks_only_named_tests_for_repetition(tmp_path: Path) -> None:
    (tmp_path / "test_acme.py").write_text(
        "import pytest\n"
        "from tools.suites import known, known_plugin\n"
        "known_plugin.SUITES = {'acme': known.Suite('acme', '1', (), timing_dependent={'named$': 'a race'})}\n"
        "def test_named(request):\n"
        "    assert request.node.get_closest_marker('flaky').kwargs['reruns'] == known.REPEATS\n"
        "@pytest.mark.flaky\n"
        "def test_other(request):\n"
        "    assert request.node.get_closest_marker('flaky') is None\n"
    )
    environment = {**os.environ, "SUITE": "acme", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tools.suites.known_plugin"]
    finished = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "2 passed" in finished.stdout, finished.stdout + finished.stderr
