"""Tests ``tools/prepare.sh`` on machines that lack a prerequisite.

The machines are simulated by fake programs on PATH.
"""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "tools" / "prepare.sh"
NEEDED = ("sh", "printf", "cat", "grep", "uname")

# A compiler without the headers that `lacks` names.
COMPILER = """#!/bin/sh
source=$(cat)
for header in {lacks}; do
    case $source in *"<$header>"*) exit 1 ;; esac
done
"""
# A pyenv shim for a Python version that is not selected.
SHIM = '#!/bin/sh\necho "pyenv: $0: command not found" >&2\nexit 127\n'
APT = '#!/bin/sh\necho "apt-get $*" >>"$LOG"\n'


@dataclass
class Machine:
    """A simulated machine: a directory that serves as PATH, and a log of the calls to its apt-get."""

    directory: Path

    def put(self, name: str, text: str) -> None:
        file = self.directory / name
        file.write_text(text, encoding="utf-8")
        file.chmod(0o755)

    def put_python(self, name: str, *, version: str = "3.15", has_venv: bool = True) -> None:
        venv = "exit 0" if has_venv else "exit 1"
        self.put(
            name,
            f"#!/bin/sh\ncase $2 in *version_info*) echo {version} ;; *ensurepip*) {venv} ;; *sysconfig*) echo /include ;; esac\n",
        )

    def put_user(self, uid: int) -> None:
        self.put("id", f"#!/bin/sh\necho {uid}\n")

    @property
    def asked_of_apt(self) -> list[str]:
        log = self.directory / "log"
        return log.read_text(encoding="utf-8").splitlines() if log.exists() else []

    def prepare(self, *, requires_libp2p: bool = False, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [shutil.which("sh") or "/bin/sh", SCRIPT],
            env={"PATH": str(self.directory), "LOG": str(self.directory / "log"), **variables}
            | ({"REQUIRE_LIBP2P": "1"} if requires_libp2p else {}),
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """A Debian machine that has every prerequisite, and a user who is not root."""
    made = Machine(tmp_path)
    for name in NEEDED:
        (tmp_path / name).symlink_to(str(shutil.which(name)))
    made.put_python("python3")
    made.put("cc", COMPILER.format(lacks="none"))
    made.put("apt-get", APT)
    made.put("pkg-config", "")
    made.put_user(1000)
    return made


@pytest.mark.parametrize("requires_libp2p", [False, True])
def test_prepare_prints_no_warning_when_all_requirements_are_met(machine: Machine, requires_libp2p: bool) -> None:
    finished = machine.prepare(requires_libp2p=requires_libp2p)
    assert (finished.returncode, finished.stderr) == (0, "")
    assert finished.stdout == f"{machine.directory}/python3\n"


def test_a_broken_python_shim_is_skipped(machine: Machine) -> None:
    machine.put("python3.15", SHIM)
    assert machine.prepare().stdout == f"{machine.directory}/python3\n"


def test_a_python_with_venv_is_preferred_to_one_without(machine: Machine) -> None:
    machine.put_python("python3.15", has_venv=False)
    assert machine.prepare().stdout == f"{machine.directory}/python3\n"


def test_the_default_environment_needs_no_build_tools(machine: Machine) -> None:
    machine.put_user(0)
    (machine.directory / "cc").unlink()
    (machine.directory / "pkg-config").unlink()
    finished = machine.prepare()
    assert (finished.returncode, finished.stderr, machine.asked_of_apt) == (0, "", [])


@pytest.mark.parametrize("version", ["3.14", "3.16"])
def test_an_unsupported_python_is_refused(machine: Machine, version: str) -> None:
    machine.put_python("python3", version=version)
    finished = machine.prepare()
    assert finished.returncode == 1
    assert finished.stderr == (
        "Missing: Python 3.15. To install: sudo apt-get install -y python3.15 python3.15-venv\n"
        "If your system has no such Python, get one from python.org, uv or pyenv.\n"
    )


def test_an_environment_with_an_earlier_python_is_refused_with_the_advice_to_remove_it(machine: Machine) -> None:
    machine.put_python("python", version="3.13")
    finished = machine.prepare(PYTHON="python")
    assert finished.returncode == 1
    assert finished.stderr.endswith("python is not Python 3.15. If it belongs to .venv, remove that folder.\n")


def test_missing_headers_are_reported_with_the_install_command(machine: Machine) -> None:
    machine.put("cc", COMPILER.format(lacks="gmp.h Python.h ffi.h"))
    (machine.directory / "pkg-config").unlink()
    finished = machine.prepare(requires_libp2p=True)
    assert finished.returncode == 1
    assert finished.stdout == ""
    assert finished.stderr == (
        "Missing: pkg-config, the headers of Python 3.15, the headers of GMP, the headers of libffi. "
        "To install: sudo apt-get install -y pkg-config python3.15-dev libgmp-dev libffi-dev\n"
    )
    assert machine.asked_of_apt == []


def test_a_missing_compiler_is_reported_together_with_the_headers(machine: Machine) -> None:
    (machine.directory / "cc").unlink()
    assert machine.prepare(requires_libp2p=True).stderr == (
        "Missing: a C compiler, the headers of Python, GMP and libffi. "
        "To install: sudo apt-get install -y gcc libc6-dev libgmp-dev libffi-dev python3.15-dev\n"
    )


def test_prepare_installs_missing_headers_as_root_on_debian(machine: Machine) -> None:
    machine.put_user(0)
    machine.put("cc", COMPILER.format(lacks="gmp.h"))
    # The fake apt-get replaces the compiler with one that finds the header.
    machine.put(
        "apt-get",
        f'{APT}[ "$2" = -y ] && cat >"{machine.directory}/cc" <<"END"\n{COMPILER.format(lacks="none")}END\nexit 0\n',
    )
    finished = machine.prepare(requires_libp2p=True)
    assert finished.returncode == 0, finished.stderr
    assert machine.asked_of_apt == ["apt-get -qq update", "apt-get -qq -y install --no-install-recommends libgmp-dev"]


def test_prepare_fails_as_root_if_headers_are_still_missing_after_apt(machine: Machine) -> None:
    machine.put_user(0)
    machine.put("cc", COMPILER.format(lacks="gmp.h"))
    finished = machine.prepare(requires_libp2p=True)
    assert finished.returncode == 1
    assert finished.stderr.splitlines()[-1].startswith("Missing: the headers of GMP. To install: ")
