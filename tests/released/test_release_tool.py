"""Tests that ``tools.release`` records a new release only if it passes ``make soak``, in a tiny Git repository."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.released.releases import ROOT

PASSES, FAILS = "soak:\n\t@echo soaked $$(git rev-parse --short=7 HEAD)\n", "soak:\n\t@test -n '$(ARGS)'\n"
# Git's variables are set in a hook, and would point the commands at the real repository.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")} | {
    "GIT_CONFIG_GLOBAL": os.devnull
}


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    files = {
        "pyproject.toml": '[project]\nname = "tiny"\nentry-points = {}\n',
        "tools/release.py": (ROOT / "tools/release.py").read_text(encoding="utf-8"),
        "tools/surface.py": "print('name tiny')",
        "tauraft/__init__.py": "",
        "tauraft/testing/__init__.py": "",
        "tauraft/server/state_machine/levels.py": "OLDEST: Final = 1\nNEWEST: Final = 4\n",
        "tauraft/http/api/contributions.py": "endpoints_of = slice",
        "tauraft/http/api/openapi.py": "describe = repr",
        "tests/released/messages.py": "",
        "tests/released/entries.py": "import sys; open(sys.argv[1], 'w').close()",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    git(tmp_path, "init")
    return tmp_path


def git(repository: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments]
    return subprocess.check_output(command, cwd=repository, env=ENVIRONMENT, text=True).strip()


def commit(repository: Path, makefile: str) -> str:
    (repository / "Makefile").write_text(makefile, encoding="utf-8")
    git(repository, "add", ".")
    git(repository, "commit", "--message", "change the Makefile")
    return git(repository, "rev-parse", "--short=7", "HEAD")


def record(repository: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "tools/release.py", *arguments]
    return subprocess.run(command, cwd=repository, env=ENVIRONMENT | variables, capture_output=True, text=True)


def test_a_commit_that_passes_the_soak_is_recorded_although_a_later_one_fails(repository: Path) -> None:
    release = commit(repository, PASSES)
    commit(repository, FAILS)
    done = record(repository, release)
    assert done.returncode == 0, done.stderr
    assert f"soaked {release}" in done.stdout
    recorded = set(os.listdir(repository / "tests/released" / release))
    assert recorded == {"entries.gz", "messages.txt", "openapi.json.gz", "programs.tar.gz", "surface.txt"}


@pytest.mark.parametrize(
    ("makefile", "variables"),
    [(FAILS, {}), ("test:\n", {}), (FAILS, {"MAKEFLAGS": "i", "ARGS": "-k one"})],
    ids=["a failure", "no target", "lenient variables"],
)
def test_nothing_is_written_for_a_commit_that_does_not_pass_the_soak(
    repository: Path, makefile: str, variables: dict[str, str]
) -> None:
    release = commit(repository, makefile)
    commit(repository, PASSES)
    done = record(repository, release, **variables)
    assert done.returncode == 1
    assert "a release must pass `make soak`" in done.stderr
    assert set(os.listdir(repository / "tests/released")) == {"entries.py", "messages.py"}


def test_an_earlier_soak_counts_if_the_product_code_has_not_changed_since(repository: Path) -> None:
    soaked = commit(repository, FAILS)
    for name in ("CHANGELOG.md", "tests/test_new.py", "tauraft/testing/__init__.py"):
        (repository / name).write_text("# An edit.", encoding="utf-8")
    release = commit(repository, FAILS)
    assert record(repository, release, "--soaked", soaked).returncode == 0
    assert (repository / "tests/released" / release / "entries.gz").exists()


def test_an_earlier_soak_does_not_count_if_the_product_code_has_changed_since(repository: Path) -> None:
    soaked = commit(repository, PASSES)
    (repository / "tauraft/__init__.py").write_text("# An edit.", encoding="utf-8")
    release = commit(repository, FAILS)
    done = record(repository, release, "--soaked", soaked)
    assert (done.returncode, "which changes tauraft/__init__.py;" in done.stderr) == (1, True)
    assert not (repository / "tests/released" / release).exists()


def test_recording_a_release_opens_the_next_level_once(repository: Path) -> None:
    release = commit(repository, PASSES)
    assert [record(repository, release).returncode for _ in range(2)] == [0, 0]
    levels = repository / "tauraft/server/state_machine/levels.py"
    assert levels.read_text(encoding="utf-8") == "OLDEST: Final = 1\nNEWEST: Final = 5\n"


def test_a_recorded_release_is_recorded_again_without_a_soak(repository: Path) -> None:
    release = commit(repository, FAILS)
    surface = repository / "tests/released" / release / "surface.txt"
    surface.parent.mkdir()
    surface.with_name("entries.gz").touch()
    assert record(repository, release).returncode == 0
    assert surface.read_text(encoding="utf-8") == "name tiny\n"


def test_recording_a_release_leaves_only_the_log_of_the_one_before(repository: Path) -> None:
    earlier = commit(repository, PASSES)
    assert record(repository, earlier).returncode == 0
    assert record(repository, commit(repository, PASSES)).returncode == 0
    assert os.listdir(repository / "tests/released" / earlier) == ["entries.gz"]


def test_other_users_can_read_the_clone_in_which_the_soak_runs(repository: Path) -> None:
    done = record(repository, commit(repository, "soak:\n\t@ls -ld .\n"))
    assert "drwxr-xr-x" in done.stdout
