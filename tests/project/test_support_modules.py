"""Checks that shared fixtures and helpers are in support modules, and not in modules that contain tests."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# Parsing every file would take seconds, so only the import statements that may name a test module are parsed.
IMPORT = re.compile(r"^ *((?:from [\w.]+ )?import (?:\([^)]*\)|[\w., ]+))", re.MULTILINE)


def imported_test_modules(source: str) -> list[str]:
    """Return the names that ``source`` imports from the modules ``test_*.py`` of this project's tests."""
    names = []
    for statement in IMPORT.findall(source):
        if "test_" in statement:
            (node,) = ast.parse(statement).body
            assert isinstance(node, ast.Import | ast.ImportFrom)
            prefix = f"{'.' * node.level}{node.module or ''}." if isinstance(node, ast.ImportFrom) else ""
            names += [prefix + alias.name for alias in node.names]
    return [name for name in names if re.match(r"(tests|\.).*\btest_|test_", name)]


def test_no_module_imports_a_test_module() -> None:
    paths = [path for folder in ("tests", "tools", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    assert Path(__file__) in paths
    found = {str(path.relative_to(ROOT)): imported_test_modules(path.read_text(encoding="utf-8")) for path in paths}
    assert {path: names for path, names in found.items() if names} == {}, "move these names into a support module"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from tests.cli.test_lock import is_alive", ["tests.cli.test_lock.is_alive"]),
        ("def f():\n    import os, tests.cli.test_lock as lock", ["tests.cli.test_lock"]),
        ("from tests.cli import (\n    shell,\n    test_lock,\n)", ["tests.cli.test_lock"]),
        ("from .test_lock import is_alive", [".test_lock.is_alive"]),
        ("from tests.cli.shell import latest_node", []),
    ],
    ids=["from", "nested", "parenthesised", "relative", "support module"],
)
def test_each_form_of_importing_a_test_module_is_found(source: str, expected: list[str]) -> None:
    assert imported_test_modules(source) == expected
