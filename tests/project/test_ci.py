"""Tests that the Makefile and ``.ci/run`` run every test, and fail whenever one of their commands fails.

Every program that they call is replaced by a stub.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from itertools import combinations
from pathlib import Path

import pytest

from tests.tiers import MARKERS
from tools.suites.known import SUITES

ROOT = Path(__file__).parent.parent.parent

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script needs util-linux")

# The stub logs its command line, and fails if that contains $FAILING. As uv, it creates environments of stubs.
# It also reports the versions in the file $NEWEST as the newest. As Python, it satisfies tools/prepare.sh.
# As pytest, it writes a report, which lists the reports that it has found in $PASSED_TESTS.
STUB = r"""#!/bin/sh
line=$(echo "$0 $*" | sed "s#$TMPDIR/[^/]*#WORK#g")
case "$2" in *version_info*) echo 3.15 && exit ;; *ensurepip* | *sysconfig*) exit ;; esac
echo "$line" >>"$LOG"
for option in "$@" $PYTEST_ADDOPTS; do
    case $option in --junitxml=*) { [ -z "$PASSED_TESTS" ] || ls "$PASSED_TESTS/"; } >"${option#*=}" ;; esac
done
case $line in *"$FAILING"*) exit 3 ;; esac
if [ "$1" = venv ] || [ "$2" = venv ]; then
    for folder; do :; done
    mkdir -p "$folder/bin" && ln -sf "$STUB" "$folder/bin/python" && ln -sf "$STUB" "$folder/bin/pytest"
fi
case $line in
*uwsgi==*) touch "${0%/*}/uwsgi" ;;
*"pip compile"*) cat "$NEWEST" ;;
esac
"""
STUBBED = (
    *(f".venv/bin/{name}" for name in ("pytest", "python", "uv", "ruff", "mypy", "lint-imports")),
    "bin/micromamba",
    "bin/npm",
)
COPIED = (
    ".ci/run", ".ci/steps.sh", ".ci/counterparts", "Makefile", "pyproject.toml", "requirements.lock",
    "requirements-libp2p.lock", "tests/project/wheel_check.py", "tools/prepare.sh", "tools/install_libp2p.sh",
    "tools/libp2p-build.txt",
)  # fmt: skip
# As another user than root, the script installs nothing. With the real chrt, a busy machine would starve the stubs.
SILENT = {
    "bin/id": "echo 1000", "bin/chrt": "", "bin/nginx": "", "bin/haproxy": "", "bin/pkg-config": "",
    "bin/cc": "cat >/dev/null",
}  # fmt: skip
# A call of pytest with any other argument might leave tests out, so it does not count as running a tier.
WHOLE_RUN = re.compile(
    r"\.venv/bin/pytest(?: -q| -n \d| --dist \w+| --divide-files| --durations \d+| --junitxml=\S+| -m ([a-z ()]+?))+"
)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    for folder in (".ci", ".venv/bin", "bin", "tests/project", "tmp", "tools"):
        (tmp_path / folder).mkdir(parents=True)
    for name in COPIED:
        shutil.copy(ROOT / name, tmp_path / name)
    for name, text in ({name: f"#!/bin/sh\n{text}\n" for name, text in SILENT.items()} | {"stub": STUB}).items():
        (tmp_path / name).write_text(text, encoding="utf-8")
        (tmp_path / name).chmod(0o755)
    for name in STUBBED:
        (tmp_path / name).symlink_to(tmp_path / "stub")
    (tmp_path / ".venv/.ready").touch()
    (tmp_path / "newest").write_text("trio==99\n", encoding="utf-8")
    return tmp_path


def run(tree: Path, *command: str, failing: str = "no command") -> tuple[int, list[str]]:
    """Run ``command``, and return its exit code and the commands that it called."""
    (log := tree / "log").write_text("", encoding="utf-8")
    shutil.rmtree(tree / ".venv/libp2p", ignore_errors=True)
    environment = {"PATH": f"{tree}/bin:{os.environ['PATH']}", "FAILING": failing, "NEWEST": str(tree / "newest")}
    environment |= {"TMPDIR": str(tree / "tmp"), "LOG": str(log), "STUB": str(tree / "stub")}
    code = subprocess.run(command, cwd=tree, env=environment, stdin=subprocess.DEVNULL).returncode
    return code, log.read_text(encoding="utf-8").splitlines()


def selections(tree: Path, *command: str) -> list[str]:
    """Return the marker expressions with which ``command`` runs pytest on all files, in the development environment."""
    code, commands = run(tree, *command)
    assert code == 0
    return [whole[1] for line in commands if (whole := WHOLE_RUN.fullmatch(line))]


def is_selected(command: str, markers: dict[str, bool]) -> bool:
    return eval(re.sub(r".* -m | -n \d+$", "", command), {}, markers)


def test_each_combination_of_markers_is_run_once_and_in_its_own_tier(tree: Path) -> None:
    quick, ci, soak = (selections(tree, *command.split()) for command in ("make test", ".ci/run", "make soak"))
    for markers in (markers for size in range(len(MARKERS) + 1) for markers in combinations(MARKERS, size)):
        values = {name: name in markers for name in (*MARKERS, "libpython")}
        runs = [sum(eval(expression, {}, values) for expression in tier) for tier in (quick, ci, soak)]
        assert runs == ([0, 0, 1] if "soak" in markers else [0, 1, 0] if "slow" in markers else [1, 1, 0]), markers


@pytest.mark.parametrize("command", [".ci/run", "make soak"])
def test_the_tests_that_need_another_environment_are_run_there_in_their_own_tier(tree: Path, command: str) -> None:
    commands = run(tree, *command.split())[1]
    for marker, program in ("libp2p", ".venv/libp2p/bin/pytest"), ("uwsgi", "WORK/other/bin/pytest"):
        for is_soak in (False, True):
            values = defaultdict(bool, {marker: True, "soak": is_soak})
            count = sum(is_selected(line, values) for line in commands if line.startswith(program))
            assert count == (is_soak == ("soak" in command))


def test_a_soak_test_that_needs_libpython_is_run_only_on_the_other_python(tree: Path) -> None:
    runs = [line for line in run(tree, "make", "soak")[1] if "pytest" in line and " -m " in line]
    (selecting,) = (line for line in runs if is_selected(line, defaultdict(bool, soak=True, libpython=True)))
    assert selecting.startswith("WORK/other/bin/pytest")


@pytest.mark.parametrize("is_locked", [False, True])
def test_the_newest_dependencies_are_tested_again_unless_they_are_the_locked_ones(tree: Path, is_locked: bool) -> None:
    if is_locked:
        locked = re.findall(
            r"(?m)^(?:anyio|sortedcontainers|trio)==\S+", (tree / "requirements.lock").read_text("utf-8")
        )
        (tree / "newest").write_text("\n".join(locked), encoding="utf-8")
    code, commands = run(tree, ".ci/run", "newest")
    assert code == 0
    assert any("-m dependency_internals" in command for command in commands) != is_locked


def test_every_test_function_is_in_a_file_that_pytest_collects(pytestconfig: pytest.Config) -> None:
    def is_collected(path: Path) -> bool:
        ignored = pytestconfig.getini("norecursedirs")
        return any(map(path.match, pytestconfig.getini("python_files"))) and not any(
            folder.match(pattern) for folder in path.relative_to(ROOT).parents for pattern in ignored
        )

    assert pytestconfig.getini("testpaths") == ["tests"]
    assert not [one for one in pytestconfig.getini("addopts") if one.startswith(("-k", "--ignore", "--deselect"))]
    others = [path for path in (ROOT / "tests").rglob("*.py") if not is_collected(path)]
    assert others
    assert [path for path in others if re.search(rb"^(async )?def test_", path.read_bytes(), re.MULTILINE)] == []


def test_the_script_passes_if_every_command_passes(tree: Path) -> None:
    code, commands = run(tree, ".ci/run")
    assert code == 0
    assert any("ruff check" in command for command in commands)


def test_a_failure_of_lint_ends_the_script_before_the_quick_tests(tree: Path) -> None:
    code, commands = run(tree, ".ci/run", failing="mypy")
    assert code == 1
    assert not any("quick.xml" in command for command in commands)


def test_each_suite_is_run_once_by_the_script_or_the_soak(tree: Path) -> None:
    commands = run(tree, ".ci/run")[1] + run(tree, "make", "soak")[1]
    assert Counter(re.findall(r"tools.suites (\S+)", "\n".join(commands))) == dict.fromkeys(SUITES, 1)


def test_a_suite_that_fails_once_fails_the_script(tree: Path) -> None:
    code, commands = run(tree, ".ci/run", failing="tools.suites celery")
    assert code == 1
    assert sum("tools.suites celery" in command for command in commands) == 1
    assert any("and guard" in command for command in commands), "the later steps still run"


@pytest.mark.parametrize(
    ("script", "failing"), [(".ci/run", "no command"), (".ci/run", "quick.xml"), ("make soak", "alone.xml")]
)
def test_each_run_of_pytest_leaves_its_own_report_even_after_a_failure(tree: Path, script: str, failing: str) -> None:
    code, commands = run(tree, *script.split(), failing=failing)
    assert (code == 0) == (failing == "no command")
    runs = [command for command in commands if re.search("bin/pytest |tools.suites ", command)]
    reports = [report.name for report in tree.glob("build/test-reports/**/*.xml")]
    if failing == "quick.xml":  # this ends the script, which stops the untimed tests at any point
        runs, reports = ([one for one in found if "untimed.xml" not in one] for found in (runs, reports))
    assert len(reports) == len(runs) > 0


def test_the_guards_trust_only_the_reports_of_their_own_run_and_environment(tree: Path) -> None:
    def trusted(*command: str) -> set[str]:
        assert run(tree, *command)[0] == 0
        [report] = tree.glob("build/test-reports/*/other/guards.xml")
        names = re.findall(r"(\S+)\.xml", report.read_text(encoding="utf-8"))
        report.unlink()
        return set(names)

    assert trusted(".ci/run") == {"quick", "untimed", "alone", "timed"}
    assert trusted(".ci/run", "guards") == set()


def test_a_named_step_runs_without_the_others(tree: Path) -> None:
    code, [command] = run(tree, ".ci/run", "guards")
    assert code == 0 and "and guard" in command


def test_an_unknown_step_is_refused_with_the_list_of_steps(tree: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(tree, ".ci/run", "lnt") == (2, [])
    assert re.search(r"got 'lnt'. The steps are: .*\blint\b", capfd.readouterr().err)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_failure_of_any_command_fails_the_script(tree: Path) -> None:
    for script, at_least in (([".ci/run"], 31), (["make", "soak"], 3)):
        _, commands = run(tree, *script)
        assert len(commands) >= at_least
        assert [one for one in dict.fromkeys(commands) if run(tree, *script, failing=one)[0] == 0] == []
