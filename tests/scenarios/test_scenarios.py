"""Runs each ``*.txt`` scenario in this folder, and checks that the Raft cores produce exactly the recorded output.

``language.py`` describes the format of the files.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.scenarios.language import parse, run

_SCENARIOS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", _SCENARIOS, ids=lambda path: path.stem)
def test_each_scenario_produces_its_recorded_output(path: Path, request: pytest.FixtureRequest) -> None:
    told = run(path)
    if request.config.getoption("--rewrite"):
        path.write_text(told, encoding="utf-8")
    assert told == path.read_text(encoding="utf-8")


@pytest.mark.parametrize("path", _SCENARIOS, ids=lambda path: path.stem)
def test_every_scenario_begins_with_a_description(path: Path) -> None:
    opening = parse(path.read_text(encoding="utf-8"))[0].prose
    assert len([line for line in opening if line.startswith("# ")]) >= 2
