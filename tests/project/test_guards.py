"""Checks by mutation that the tests of the rules in docs/internals/safety.md can fail.

For each rule, ``guards.toml`` has one edit that removes it from the code, and a test that must then fail. ``make
guards`` applies the edits in a copy of the tree, and ``make guards ARGS="-k [SAFETY-4]"`` applies only that of one
rule. Two other tests check that each edit still matches the source, and that the edited file is still valid Python. An
edit that causes a ``SyntaxError`` or a ``NameError`` would fail its test whether or not the test checks the rule.

A guard's test must also pass without the edit. ``.ci/run`` sets ``PASSED_TESTS`` to a folder with the JUnit reports of
its other steps, and the tests that have passed there are not run unedited again.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.docs.pages import safety_rules
from tools.quick_python import QuickPython

ROOT = Path(__file__).parent.parent.parent
SOURCE_FOLDERS = ("", "plugins", "primitives", "integrations")
# Each run of pytest is forked from a process that has imported these, but none of the code that a guard edits.
LIBRARIES = (
    "pytest", "hypothesis.stateful", "trio.testing", "asyncio", "click", "msgpack", "sortedcontainers", "zeroconf",
    "noise.connection", "dns.asyncresolver", "anyio.pytest_plugin", "xdist.plugin", "pytest_timeout",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Guard:
    test: str
    edit: tuple[str, str, str]  # the file, a text that occurs in it exactly once, and the replacement

    def edited_source(self, tree: Path) -> str:
        file, there, instead = self.edit
        return (tree / file).read_text(encoding="utf-8").replace(there, instead)


GUARDS = {
    rule.replace(" ", "-"): Guard(**guard)
    for rule, guard in tomllib.loads(Path(__file__).with_name("guards.toml").read_text(encoding="utf-8")).items()
}


def environment_for(tree: Path) -> dict[str, str]:
    """Return the environment in which Python imports from ``tree``, and not from the installed checkout."""
    search_path = os.pathsep.join(str(tree / folder) for folder in SOURCE_FOLDERS)
    return {**os.environ, "PYTHONPATH": search_path, "PYTHONDONTWRITEBYTECODE": ""}


def rewrite(file: Path, source: str) -> None:
    file.write_text(source, encoding="utf-8")
    # After two edits of equal length within one second, Python would use the stale bytecode.
    for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):
        cached.unlink()


def exit_code(test: str, tree: Path) -> int:
    """Run ``test`` in ``tree``, and return pytest's exit code.

    The code is 0 if the test passes, 1 if it fails, and something else if it cannot run.
    """
    # pytest's own tracebacks parse the source of each frame, which takes longer than most of these tests.
    options = ["-qx", "--tb=native", "-m", "not soak"]
    # pytest would rewrite the assertions in all of tauraft, which is one of its plugins. That slows every import down.
    options += ["--assert=plain", "--stay-frozen"]
    command = [sys.executable, "-m", "pytest", *options, test]
    with QuickPython(command, preloaded=LIBRARIES, cwd=tree, env=environment_for(tree)) as process:
        try:
            return process.wait()
        finally:
            process.kill()


@cache
def results_in(folder: Path) -> dict[str, bool]:
    """Return whether each test in the JUnit reports of ``folder`` has passed, by the test's node id."""
    results: dict[str, bool] = {}
    for case in (case for report in folder.glob("*.xml") for case in ElementTree.parse(report).iter("testcase")):
        test = f"{case.attrib['classname'].replace('.', '/')}.py::{case.attrib['name']}"
        results[test] = results.get(test, True) and not any(
            part.tag in ("error", "failure", "skipped") for part in case
        )
    return results


def has_passed(test: str, results: Mapping[str, bool]) -> bool:
    """Return whether ``results`` show that ``test`` has passed, in all its cases."""
    cases = [passed for case, passed in results.items() if case == test or case.startswith(f"{test}[")]
    return bool(cases) and all(cases)


@cache  # several guards share a test
def passes_without_edits(test: str, tree: Path) -> bool:
    results = results_in(Path(folder)) if (folder := os.environ.get("PASSED_TESTS")) else {}
    return has_passed(test, results) or exit_code(test, tree) == 0


def static_errors(sources: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Return an error for each of the named ``sources`` that does not compile or uses an undefined name.

    The sources are written to the empty ``folder``, so that one run of ruff checks them all.
    """
    found = {}
    for name, source in sources.items():
        try:
            compile(source, name, "exec", dont_inherit=True)
        except SyntaxError as error:
            found[name] = f"SyntaxError: {error.msg}"
        else:
            (folder / f"{name}.py").write_text(source, encoding="utf-8")
    options = ["--isolated", "--no-cache", "--ignore-noqa", "--exit-zero", "--select=F821", "--output-format=json"]
    command = [sys.executable, "-m", "ruff", "check", *options, "--target-version=py315", str(folder)]
    report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return found | {Path(finding["filename"]).stem: finding["message"] for finding in report}


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the checkout, and check that a test which runs in the copy imports the copy."""
    copy = shutil.copytree(ROOT, tmp_path_factory.mktemp("guards") / "tree", ignore=shutil.ignore_patterns(".*"))
    probe = "tests/project/test_guards.py::test_the_packages_are_imported_from_the_tree_that_contains_the_tests"
    assert exit_code(probe, copy) == 0
    return copy


def occurs_once(text: str, file: str) -> bool:
    return (ROOT / file).read_text(encoding="utf-8").count(text) == 1


def test_each_guards_edit_matches_exactly_once_and_its_test_exists() -> None:
    tests = [guard.test.split("[")[0].split("::") for guard in GUARDS.values()]
    assert [test for file, test in tests if not occurs_once(f"def {test}(", file)] == []
    assert [guard.edit for guard in GUARDS.values() if not occurs_once(guard.edit[1], guard.edit[0])] == []


def test_each_safety_rule_has_a_guard() -> None:
    rules = [number for number, _, _ in safety_rules()]
    assert rules
    assert [rule for rule in rules if f"SAFETY-{rule}" not in GUARDS] == []


@pytest.mark.slow
@pytest.mark.untimed
def test_each_edited_file_compiles_and_has_no_undefined_names(tmp_path: Path) -> None:
    sources = {name: guard.edited_source(ROOT) for name, guard in GUARDS.items()}
    assert static_errors(sources, tmp_path) == {}


def test_static_errors_reports_syntax_errors_and_undefined_names(tmp_path: Path) -> None:
    sources = {"valid": "print(1)", "syntax": "return 1", "name": "print(missing)  # noqa: F821"}
    assert static_errors(sources, tmp_path).keys() == {"syntax", "name"}


def test_only_a_test_whose_cases_have_all_passed_counts_as_passed(tmp_path: Path) -> None:
    cases = {"good": "", "each[1]": "", "each[2]": "", "some[1]": "", "some[2]": "<skipped/>", "bad": "<failure/>"}
    rows = [f'<testcase classname="tests.a" name="{name}">{result}</testcase>' for name, result in cases.items()]
    for report, part in (("quick.xml", rows[::2]), ("timed.xml", rows[1::2])):
        (tmp_path / report).write_text(f"<testsuite>{''.join(part)}</testsuite>", encoding="utf-8")
    names = ["good", "goo", "each", "each[1]", "each[3]", "some", "bad"]
    passed = [name for name in names if has_passed(f"tests/a.py::{name}", results_in(tmp_path))]
    assert passed == ["good", "each", "each[1]"]


def test_the_packages_are_imported_from_the_tree_that_contains_the_tests(tmp_path: Path) -> None:
    """The ``tree`` fixture also runs this test in its copy, where ``ROOT`` is the copy."""
    packages = [path.parent for folder in SOURCE_FOLDERS for path in (ROOT / folder).glob("tauraft*/__init__.py")]
    assert len(packages) == len(SOURCE_FOLDERS)
    names, expected = (
        [package.name for package in packages],
        [package.resolve() / "__init__.py" for package in packages],
    )
    assert [Path(import_module(name).__file__ or "").resolve() for name in names] == expected
    # A process that a test starts has neither pytest's search path nor, in general, its working directory.
    program = f"import importlib.util\nfor name in {names}: print(importlib.util.find_spec(name).origin)"
    origins = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert [Path(origin).resolve() for origin in origins.splitlines()] == expected


def test_a_guards_run_does_not_clean_up_the_temporary_directories_of_other_runs(tmp_path: Path) -> None:
    assert not tmp_path.is_relative_to(environment_for(ROOT)["PYTEST_DEBUG_TEMPROOT"])


@pytest.mark.slow
@pytest.mark.guard
@pytest.mark.timeout(600)
@pytest.mark.parametrize("guard", GUARDS.values(), ids=GUARDS)
def test_each_guards_test_fails_when_its_safety_rule_is_broken(guard: Guard, tree: Path) -> None:
    assert passes_without_edits(guard.test, tree)
    file = tree / guard.edit[0]
    original = file.read_text(encoding="utf-8")
    rewrite(file, guard.edited_source(tree))
    try:
        assert exit_code(guard.test, tree) == 1
    finally:
        rewrite(file, original)
