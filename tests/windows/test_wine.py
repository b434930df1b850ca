"""Runs the built wheel on a Windows Python under Wine, which ``tools/wine.py`` has installed in WINE_DIRECTORY."""

from __future__ import annotations

import json
import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from tests.cluster.harness import ROOT, Processes, Worker
from tests.cluster.voters import voters
from tests.polling import wait_until
from tests.windows.imitation import PORTABLE_NAMES
from tools import wine

TIMEOUT_S = 1_800
pytestmark = [pytest.mark.soak, pytest.mark.alone, pytest.mark.timeout(TIMEOUT_S + 60)]

NEED_POSIX = (
    "--ignore=tests/primitives/cron/test_child.py",  # Windows refuses child processes
    # These call ``os.kill`` with SIGINT, which ends the process on Windows. tour.py interrupts a wait in another way.
    "--deselect=tests/facade/test_barrier_facade.py::test_a_wait_cancelled_by_either_loop_or_interrupted_is_withdrawn",
    "--deselect=tests/facade/test_facade.py::test_ctrl_c_during_acquire_withdraws_the_waiter",
    "--deselect=tests/facade/test_queue_facade.py::test_ctrl_c_while_claiming_leaves_no_claim",
)


class WindowsPython:
    """Runs Python in ``directory``, where it can import the wheel but not the source tree."""

    def __init__(self, installation: Path, directory: Path) -> None:
        self._program = str(installation / "python/python.exe")
        self._environment = wine.environment(installation)
        self._directory = directory

    def run(self, *arguments: str | Path) -> str:
        """Run Python, check that it succeeds, and return its output."""
        ran = subprocess.run(
            ["wine", self._program, *arguments], cwd=self._directory, env=self._environment, timeout=TIMEOUT_S,
            input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, encoding="utf-8", errors="replace",
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout
        return ran.stdout

    def client(self, processes: Processes, **options: object) -> Worker:
        arguments = [self._program, str(ROOT / "tests/cluster/worker.py"), "Client", "/raft/test", json.dumps(options)]
        # Under Wine 8, Python cannot start if a standard stream is a file, so its errors go through a pipe.
        shell = ["-c", 'exec wine "$@" 2> >(cat >&2)', "wine", *arguments]
        worker = Worker(shell, self._environment, self._directory, self._directory / "windows.err", python="bash")
        processes.workers.append(worker)
        assert worker.answer(300) == "client"
        return worker


@pytest.fixture
def windows(tmp_path: Path) -> WindowsPython:
    assert "WINE_DIRECTORY" in os.environ, "run `python -m tools.wine DIRECTORY`, and set WINE_DIRECTORY to it"
    return WindowsPython(Path(os.environ["WINE_DIRECTORY"]).absolute(), tmp_path)


def test_the_features_for_windows_work_and_the_others_are_refused(windows: WindowsPython, address: str) -> None:
    assert "Traceback" not in windows.run(Path(__file__).with_name("tour.py"), address)


def test_windows_has_every_name_that_its_imitation_offers(windows: WindowsPython) -> None:
    imports = (f"from {module} import {', '.join(names.split())}" for module, names in PORTABLE_NAMES.items())
    windows.run("-c", "; ".join(imports))


def test_the_clock_for_ttls_is_the_one_that_counts_sleep(windows: WindowsPython) -> None:
    code = """
import time
from tauraft.util.system import boottime_ns
assert time.perf_counter_ns() <= boottime_ns() <= time.perf_counter_ns()
print(time.get_clock_info("perf_counter").implementation)
"""
    assert "QueryPerformanceCounter()" in windows.run("-c", code)


def test_keys_and_backups_are_private_in_a_folder_that_is_not(
    windows: WindowsPython, tmp_path: Path, address: str
) -> None:
    """Wine enforces a file's access control list through its mode, in which the group stands for the user's own groups."""
    code = """
import sys
from contextlib import redirect_stdout, suppress
from tauraft.cli.main import main

def run(line):
    with suppress(SystemExit):
        main(["-n", "/raft/test", "--address", sys.argv[1], "--key-file", "key", "--timeout", "60", *line.split()])

for line in ("key new files/key", "backup files/backup", "debug files/debug"):
    run(line)
for name, line in (("token", "key token"), ("status", "status")):
    with open(f"files/{name}", "w") as file, redirect_stdout(file):
        run(line)
"""
    (tmp_path / "files").mkdir()
    windows.run("-c", code, address)
    is_readable = {file.name: bool(file.stat().st_mode & stat.S_IROTH) for file in (tmp_path / "files").iterdir()}
    assert is_readable == {"key": False, "backup": False, "debug": False, "token": False, "status": True}


def test_a_client_shares_a_lock_with_linux_through_a_failover(
    windows: WindowsPython, processes: Processes, key_file: Path
) -> None:
    members = voters(processes, key_file=str(key_file), preset="regional", expect=3, session_ttl=30)
    addresses = [member.ask("cluster.addresses[0]") for member in members]
    client = windows.client(processes, addresses=addresses, key_file=key_file.name, session_ttl=30)
    assert client.ask("os.name") == "nt"
    acquire = "kept.setdefault('hold', cluster.lock('shared').acquire(120)).token"
    release, waiting = "kept.pop('hold').release()", "len(cluster.lock('shared').info().waiters)"

    first = client.ask(acquire)
    leader = wait_until(lambda: next((member for member in members if member.ask("cluster.is_leader")), None))
    rival, observer = (member for member in members if member is not leader)
    rival.send(acquire)
    wait_until(lambda: observer.ask(waiting) == 1, "the Linux process waits for the lock")
    leader.kill()
    client.ask(f"cluster.fenced({first}).put('owner', 'windows', timeout=25)")
    client.ask("kept['hold'].check()")
    assert observer.ask(waiting) == 1

    client.ask(release)
    second = rival.answer()
    client.send(acquire)
    wait_until(lambda: observer.ask(waiting) == 1, "the Windows process waits for the lock")
    rival.ask(release)
    assert first < second < client.answer()
    assert client.end() == 0
    assert observer.ask("cluster.lock('shared').try_acquire() is not None")


@pytest.mark.parametrize(
    ("files", "markers"),
    [
        pytest.param("tests/primitives", "not slow and not soak", id="state machines"),
        pytest.param("tests/facade/test_*facade.py", "not slow and not soak", id="handles"),
        pytest.param("tests/testing", "not soak", id="testing kit"),
    ],
)
def test_the_wheel_passes_the_tests_of(windows: WindowsPython, tmp_path: Path, files: str, markers: str) -> None:
    for folder in ("docs", "examples", "tests", "tools"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    paths = sorted(path.relative_to(ROOT) for path in ROOT.glob(files))
    print(windows.run("-m", "pytest", "-q", "--tb=short", "--timeout=600", "-m", markers, *NEED_POSIX, *paths))
