"""Tests `tauraft lock` and `explain lock` against one real node: signals, lost locks, killed processes and output."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cli.shell import Shell, shell as shell
from tests.polling import wait_until
from tests.processes import is_alive
from tools.quick_python import QuickPython

pytestmark = pytest.mark.slow

# Python handles a signal that arrives just before a sleep only after that sleep, so the script sleeps in short steps.
SAY_AND_SLEEP = "import os, time; print(os.getpid(), flush=True); [time.sleep(0.1) for _ in range(600)]"


class UnderLock:
    """Starts a Python script under `tauraft lock run`.

    ``pids`` holds the process ids on the script's first line of output.
    """

    def __init__(self, shell: Shell, name: str, script: str, *options: str) -> None:
        self.process = QuickPython(
            shell.command("lock", "run", name, *options, "--", sys.executable, "-c", script),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=shell.environment,
        )
        assert self.process.stdout is not None
        self.pids = [int(pid) for pid in self.process.stdout.readline().split()]

    def ended(self) -> tuple[int, str]:
        _, errors = self.process.communicate(timeout=30)
        return self.process.returncode, errors

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()
        for pid in self.pids:
            if is_alive(pid):
                os.kill(pid, signal.SIGKILL)


@pytest.fixture
def start(shell: Shell) -> Iterator[Callable[..., UnderLock]]:
    started: list[UnderLock] = []

    def start(name: str, script: str = SAY_AND_SLEEP, *options: str) -> UnderLock:
        started.append(UnderLock(shell, name, script, *options))
        return started[-1]

    yield start
    for one in started:
        one.kill()


def test_lock_run_forwards_signals_and_returns_the_commands_exit_code(start: Callable[..., UnderLock]) -> None:
    script = f"import signal, sys\nsignal.signal(signal.SIGTERM, lambda *_: sys.exit(3))\n{SAY_AND_SLEEP}"
    command = start("signals", script)
    command.process.send_signal(signal.SIGTERM)
    assert command.ended()[0] == 3
    command = start("signals", SAY_AND_SLEEP)
    command.process.send_signal(signal.SIGINT)
    assert command.ended()[0] in (1, 130), "python says 1 or dies of it"


def test_a_broken_lock_ends_the_process_group_and_exits_with_125(shell: Shell, start: Callable[..., UnderLock]) -> None:
    script = (
        "import os, subprocess, sys, time\n"
        "child = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(60)'])\n"
        "print(os.getpid(), child.pid, flush=True); time.sleep(60)"
    )
    command = start("broken", script)
    assert all(map(is_alive, command.pids))
    assert shell.json("lock", "break", "broken", "--reason", "it hangs") == {"name": "broken", "broken": True}
    code, errors = command.ended()
    assert (code, "was lost" in errors) == (125, True)
    assert not any(map(is_alive, command.pids))


def test_a_break_says_that_it_waits_for_a_holder_that_cannot_be_told(
    shell: Shell, start: Callable[..., UnderLock]
) -> None:
    command = start("stopped")
    command.process.send_signal(signal.SIGSTOP)
    breaks = QuickPython(
        shell.command("lock", "break", "stopped", "--reason", "it sleeps"),
        stderr=subprocess.PIPE,
        text=True,
        env=shell.environment,
    )
    try:
        assert breaks.stderr is not None
        assert "its holder has not released it yet" in breaks.stderr.readline()
        command.process.send_signal(signal.SIGCONT)
        assert breaks.wait(30) == 0
    finally:
        command.process.send_signal(signal.SIGCONT)
        breaks.kill()
        breaks.communicate()
    assert command.ended()[0] == 125
    assert shell.json("lock", "info", "stopped")["holder"] is None


def test_a_timeout_of_zero_gives_up_on_a_taken_lock(shell: Shell, start: Callable[..., UnderLock]) -> None:
    start("taken")
    assert shell.run("--timeout", "1h", "lock", "run", "taken", "--timeout", "0", "--", "true").returncode == 124


def test_a_break_with_a_timeout_of_zero_does_not_wait_for_the_holder(
    shell: Shell, start: Callable[..., UnderLock]
) -> None:
    command = start("asleep")
    command.process.send_signal(signal.SIGSTOP)
    try:
        done = shell.run("lock", "break", "asleep", "--reason", "it sleeps", "--timeout", "0")
    finally:
        command.process.send_signal(signal.SIGCONT)
    assert done.returncode == 124 and done.stderr.count("was revoked") == 1
    assert command.ended()[0] == 125


def test_a_command_that_ignores_sigterm_is_killed_after_the_grace_period(
    shell: Shell, start: Callable[..., UnderLock]
) -> None:
    script = (
        "import os, signal, time\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "print(os.getpid(), flush=True); time.sleep(60)"
    )
    command = start("stubborn", script, "--grace", "0.3")
    shell.json("lock", "break", "stubborn", "--reason", "it hangs")
    assert command.ended()[0] == 125
    assert not is_alive(command.pids[0])


def test_a_child_that_outlives_its_parent_is_ended_too(shell: Shell, start: Callable[..., UnderLock]) -> None:
    script = (
        "import os, signal, subprocess, sys, time\n"
        "ignores = 'import signal, time; signal.signal(15, signal.SIG_IGN); print(1, flush=True); time.sleep(600)'\n"
        "child = subprocess.Popen([sys.executable, '-c', ignores], stdout=subprocess.PIPE)\n"
        "child.stdout.readline()\n"
        "print(os.getpid(), child.pid, flush=True); time.sleep(60)"
    )
    command = start("orphans", script, "--grace", "0.3")
    shell.json("lock", "break", "orphans", "--reason", "it hangs")
    assert command.ended()[0] == 125
    wait_until(lambda: not is_alive(command.pids[1]), "the child is gone")


def test_the_lock_is_held_until_the_commands_children_have_exited(
    shell: Shell, start: Callable[..., UnderLock], tmp_path: Path
) -> None:
    """If the lock were released when the command itself exits, the next holder would overlap with its children."""
    done = tmp_path / "done"
    worker = (
        "import os, pathlib, signal, sys, time\n"
        f"signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), pathlib.Path({str(done)!r}).touch(), os._exit(0)))\n"
        f"{SAY_AND_SLEEP}"
    )
    first = start("job", f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {worker!r}])")
    first.process.terminate()
    assert shell.run("lock", "run", "job", "--", "test", "-e", str(done)).returncode == 0
    assert first.ended()[0] == 0


KILLED_AT_ONCE = """
import os
from tauraft.cli.under_lock import CommandUnderLock

CommandUnderLock(["sh", "-c", f"echo $$; kill -KILL {os.getpid()}; exec sleep 60 >&- 2>&-"], 1, 5).run()
"""


def test_a_command_does_not_outlive_a_holder_that_is_killed_just_after_starting_it() -> None:
    holder = subprocess.run([sys.executable, "-c", KILLED_AT_ONCE], capture_output=True, text=True, timeout=60)
    assert holder.returncode == -signal.SIGKILL, holder.stderr
    wait_until(lambda: not is_alive(int(holder.stdout)), "the command is gone", timeout_s=20)


def test_killing_lock_run_ends_its_command_and_frees_the_lock(shell: Shell, start: Callable[..., UnderLock]) -> None:
    command = start("killed")
    command.process.kill()
    wait_until(lambda: not is_alive(command.pids[0]), "the command is gone", timeout_s=20)
    wait_until(lambda: shell.json("lock", "info", "killed")["holder"] is None, "the lock is free", timeout_s=20)


def test_a_command_that_cannot_be_started_releases_the_lock(shell: Shell, tmp_path: Path) -> None:
    assert shell.run("lock", "run", "nothing", "--", str(tmp_path / "nowhere")).returncode == 127
    plain_file = tmp_path / "text"
    plain_file.write_text("no program")
    assert shell.run("lock", "run", "nothing", "--", str(plain_file)).returncode == 126
    assert shell.json("lock", "info", "nothing")["holder"] is None


def test_lock_info_list_and_explain_show_the_holder_waiters_and_last_break(
    shell: Shell, start: Callable[..., UnderLock]
) -> None:
    holder = start("record", SAY_AND_SLEEP, "--reason", "backfill")
    waiter = QuickPython(
        shell.command("lock", "run", "record", "--", "true"), env=shell.environment, stderr=subprocess.DEVNULL
    )
    try:
        wait_until(lambda: bool(shell.json("lock", "info", "record")["waiters"]), "it waits", timeout_s=20)
        assert "held by tauraft cli@" in shell.run("lock", "list").stdout
        locks = shell.json("lock", "list")["locks"]
        assert isinstance(locks, list)
        assert [found["name"] for found in locks if found["name"] == "record"] == ["record"]
        told = shell.run("explain", "lock", "record").stdout
        assert "('backfill')" in told and "the end of its session" in told and "1. tauraft cli@" in told
        explained = shell.json("explain", "lock", "record")
        assert explained["ttl"] is None and isinstance(explained["waits"], list) and len(explained["waits"]) == 1
        assert shell.run("lock", "break", "record").returncode == 2, "a reason is needed"
        shell.json("lock", "break", "record", "--reason", "an operator said so")
        assert holder.ended()[0] == 125
        assert waiter.wait(20) == 0
    finally:
        waiter.kill()
        waiter.wait()
    last = shell.json("lock", "info", "record")["last_break"]
    assert isinstance(last, dict) and last["reason"] == "an operator said so" and last["by"]["label"] == "tauraft cli"
    assert "an operator said so" in shell.run("explain", "lock", "record").stdout
    assert shell.run("lock", "break", "record", "--reason", "again").returncode == 1
    assert json.loads(shell.run("--json", "lock", "break", "record", "--reason", "again").stdout)["broken"] is False


def test_lock_watch_prints_each_change_and_resumes_from_a_revision(shell: Shell) -> None:
    watcher = QuickPython(
        shell.command("--json", "lock", "watch", "seen"), stdout=subprocess.PIPE, text=True, env=shell.environment
    )
    assert watcher.stdout is not None
    try:
        said = [json.loads(watcher.stdout.readline())]
        assert shell.run("lock", "run", "seen", "--reason", "deploy", "--", "true").returncode == 0
        said += [json.loads(watcher.stdout.readline()) for _ in range(2)]
        assert [(one["holder"] is not None, one["reason"]) for one in said] == [
            (False, None), (True, "deploy"), (False, None),
        ]  # fmt: skip
        assert said[0]["revision"] < said[1]["revision"] < said[2]["revision"]
        watcher.send_signal(signal.SIGINT)
        assert watcher.wait(20) == 0
    finally:
        watcher.kill()
        watcher.communicate()
    again = QuickPython(
        shell.command("--json", "lock", "watch", "seen", "--since", str(said[1]["revision"])),
        stdout=subprocess.PIPE, text=True, env=shell.environment,
    )  # fmt: skip
    assert again.stdout is not None
    try:
        assert json.loads(again.stdout.readline()) == said[2], "what came after that revision"
    finally:
        again.kill()
        again.communicate()
