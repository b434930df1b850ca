"""Checks by mutation that the tests of the rules in docs/internals/safety.md can fail.

``guards.toml`` lists edits that each remove a rule from the code, together with a test that must then fail. ``make
guards`` applies the edits in a copy of the tree, and ``make guards ARGS="-k SAFETY-4-"`` applies only those of one
rule. The fast tests only check that each edit still matches the source.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent


@dataclass(frozen=True, slots=True)
class Guard:
    test: str
    edit: tuple[str, str, str]  # the file, a text that occurs in it exactly once, and the replacement


GUARDS = {
    f"{rule.replace(' ', '-')}-{number}": Guard(**guard)
    for rule, guards in tomllib.loads(Path(__file__).with_name("guards.toml").read_text(encoding="utf-8")).items()
    for number, guard in enumerate(guards, 1)
}


def exit_code(test: str, tree: Path) -> int:
    """Run ``test`` in ``tree``, and return pytest's exit code.

    The code is 0 if the test passes, 1 if it fails, and something else if it cannot run.
    """
    search_path = os.pathsep.join(str(tree / folder) for folder in ("", "plugins", "primitives", "integrations"))
    # Write no bytecode. After two edits of equal length within one second, Python would use the stale cached file.
    environment = {**os.environ, "PYTHONPATH": search_path, "PYTHONDONTWRITEBYTECODE": "1"}
    return subprocess.run([sys.executable, "-m", "pytest", "-qx", test], cwd=tree, env=environment).returncode


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return shutil.copytree(ROOT, tmp_path_factory.mktemp("guards") / "tree", ignore=shutil.ignore_patterns(".*"))


def occurs_once(text: str, file: str) -> bool:
    return (ROOT / file).read_text(encoding="utf-8").count(text) == 1


def test_each_edit_has_one_place_and_a_test() -> None:
    tests = [guard.test.split("[")[0].split("::") for guard in GUARDS.values()]
    assert [test for file, test in tests if not occurs_once(f"def {test}(", file)] == []
    assert [guard.edit for guard in GUARDS.values() if not occurs_once(guard.edit[1], guard.edit[0])] == []


def test_each_safety_rule_has_a_guard() -> None:
    page = (ROOT / "docs/internals/safety.md").read_text(encoding="utf-8")
    rules = re.findall(r"^### SAFETY (\d+):", page, flags=re.MULTILINE)
    assert rules
    assert [rule for rule in rules if f"SAFETY-{rule}-1" not in GUARDS] == []


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("guard", GUARDS.values(), ids=GUARDS)
def test_without_its_rule_a_test_fails(guard: Guard, tree: Path) -> None:
    assert exit_code(guard.test, tree) == 0
    file, there, instead = guard.edit
    original = (tree / file).read_text(encoding="utf-8")
    (tree / file).write_text(original.replace(there, instead), encoding="utf-8")
    try:
        assert exit_code(guard.test, tree) == 1
    finally:
        (tree / file).write_text(original, encoding="utf-8")
