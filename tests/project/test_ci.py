"""Tests that ``.ci/run`` fails whenever one of its commands fails. Every program that it calls is replaced by a stub."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent

pytestmark = [pytest.mark.middle, pytest.mark.skipif(sys.platform != "linux", reason="the script needs util-linux")]

# The stub logs its command line, and fails if that contains $FAILING. As uv, it creates environments of stubs.
STUB = r"""#!/bin/sh
line=$(echo "$0 $*" | sed "s#$TMPDIR/[^/]*#WORK#g")
echo "$line" >>"$LOG"
case $line in *"$FAILING"*) exit 3 ;; esac
if [ "$1" = venv ]; then
    for folder; do :; done
    mkdir -p "$folder/bin" && ln -sf "$STUB" "$folder/bin/python" && ln -sf "$STUB" "$folder/bin/pytest"
fi
"""
STUBBED = (".ci/counterparts", ".venv/bin/pytest", ".venv/bin/python", ".venv/bin/uv", "bin/make", "bin/micromamba")
# As another user than root, the script installs nothing. With the real chrt, a busy machine would starve the stubs.
SILENT = {"bin/id": "echo 1000", "bin/chrt": ""}


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    for folder in (".ci", ".venv/bin", "bin", "tests/project", "tmp"):
        (tmp_path / folder).mkdir(parents=True)
    for name in (".ci/run", ".ci/steps.sh", "requirements.lock", "tests/project/wheel_check.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name, text in ({name: f"#!/bin/sh\n{text}\n" for name, text in SILENT.items()} | {"stub": STUB}).items():
        (tmp_path / name).write_text(text, encoding="utf-8")
        (tmp_path / name).chmod(0o755)
    for name in STUBBED:
        (tmp_path / name).symlink_to(tmp_path / "stub")
    return tmp_path


def run(tree: Path, failing: str = "no command") -> tuple[int, list[str]]:
    """Run the script, and return its exit code and the commands that it called."""
    (log := tree / "log").write_text("", encoding="utf-8")
    environment = {"PATH": f"{tree}/bin:{os.environ['PATH']}", "FAILING": failing}
    environment |= {"TMPDIR": str(tree / "tmp"), "LOG": str(log), "STUB": str(tree / "stub")}
    code = subprocess.run(["bash", tree / ".ci/run"], env=environment, stdin=subprocess.DEVNULL).returncode
    return code, log.read_text(encoding="utf-8").splitlines()


def test_the_script_passes_if_every_command_passes(tree: Path) -> None:
    code, commands = run(tree)
    assert code == 0
    assert sum("tools.suites kazoo" in command for command in commands) == 1


def test_a_suite_that_fails_twice_fails_the_script(tree: Path) -> None:
    code, commands = run(tree, "tools.suites kazoo")
    assert code == 3
    assert sum("tools.suites kazoo" in command for command in commands) == 2


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_failure_of_any_command_fails_the_script(tree: Path) -> None:
    _, commands = run(tree)
    assert len(commands) > 30
    assert [command for command in dict.fromkeys(commands) if run(tree, command)[0] != 3] == []
