"""Tests the child processes of cron jobs by themselves, without a cluster."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import psutil
import pytest

from tauraft import errors
from tauraft.engine.bridge import SignalState
from tauraft.handle import Signal, Supervisor
from tauraft_primitives.cron import child
from tauraft_primitives.cron.child import Child, Forked, Outcome
from tests.polling import wait_until
from tests.processes import is_alive

pytestmark = pytest.mark.slow
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")

TICK = SimpleNamespace(job="j", token=7, args={"user": 1}, lost=Signal(SignalState(None)))
PROGRAM = """
import atexit, logging, os, signal, subprocess, sys, threading, time, types
from concurrent.futures import ThreadPoolExecutor
from tauraft.handle import Signal
from tauraft_primitives.cron.child import Forked
tick = types.SimpleNamespace(job="j", token=7, lost=Signal(None))
pool = ThreadPoolExecutor(8)
def start(function):
    return pool.submit(Forked(function)(tick).run)
"""


def run(function: Callable[[Any], object]) -> Outcome:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(Forked(function)(TICK).run).result()


def run_and_stop(one: Child, ready: Path, stop: Callable[[], object]) -> Outcome:
    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(one.run)
        try:
            wait_until(lambda: ready.exists() and ready.read_text())
            stop()
            return outcome.result(30)
        finally:
            one.kill()


def program(text: str) -> subprocess.CompletedProcess[str]:
    env = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    command = [sys.executable, "-W", "error", "-c", PROGRAM + text]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env=env)


def start_daemon() -> int:
    """Start a process that ignores SIGTERM, has its own session, and whose parent has exited."""
    script = "trap '' TERM; sleep 60 >&- 2>&- & echo $!"
    return int(subprocess.run(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True).stdout)


async def exit_in_coroutine() -> None:
    sys.exit(0)


@pytest.mark.parametrize("leave", [sys.exit, os._exit])
def test_exit_code_0_is_no_success_after_a_stop(tmp_path: Path, leave: Callable[[int], None]) -> None:
    def job(tick: Any) -> None:
        try:
            (tmp_path / "ready").write_text("yes")
            tick.lost.wait(60)
        finally:
            leave(0)

    one = Forked(job)(TICK)
    assert run_and_stop(one, tmp_path / "ready", one.terminate).error is not None


def test_an_exit_from_the_functions_own_sigterm_handler_is_a_failure_after_a_sigterm() -> None:
    outcome = run(lambda tick: (signal.signal(15, lambda *_: sys.exit(0)), signal.raise_signal(15)))
    assert outcome.error is not None and outcome.got_sigterm


def test_a_closure_runs_in_another_process_with_its_tick(tmp_path: Path) -> None:
    def job(tick: Any) -> None:
        tick.check()
        (tmp_path / "seen").write_text(f"{tick.args} {tick.lost.wait(0.01)} {os.getpid() != parent}")

    parent = os.getpid()
    assert run(job) == Outcome(None)
    assert (tmp_path / "seen").read_text() == "{'user': 1} False True"


@pytest.mark.parametrize(
    ("job", "outcome"),
    [
        (lambda tick: {}["x"], Outcome("KeyError: 'x'")),
        (lambda tick: sys.exit(2), Outcome("RuntimeError: the function tried to exit by raising SystemExit: 2")),
        (lambda tick: os._exit(3), Outcome("the process exited with code 3", 3)),
        (lambda tick: os._exit(0), Outcome(None)),
        (lambda tick: sys.exit(), Outcome(None)),
        (lambda tick: exit_in_coroutine(), Outcome(None)),
        (lambda tick: os.kill(os.getpid(), signal.SIGKILL), Outcome("the process was killed by SIGKILL", 137)),
    ],
)
def test_each_kind_of_child_failure_gives_its_error_text_and_exit_code(
    job: Callable[[Any], object], outcome: Outcome
) -> None:
    found = run(job)
    assert (found.error, found.exit_code) == (outcome.error, outcome.exit_code)
    assert found.output.endswith(str(found.error)) if "Error" in str(found.error) else found.output == ""


def test_the_outcome_has_the_traceback() -> None:
    outcome = run(lambda tick: 1 / 0)
    assert "1 / 0" in outcome.output and "1 / 0" in outcome.traceback


def test_a_supervisor_logs_the_traceback_by_default(caplog: pytest.LogCaptureFixture) -> None:
    Supervisor("job", 1).run_function(lambda flag: 1 / 0, RuntimeError())
    assert "Traceback" in caplog.text and "1 / 0" in caplog.text


@pytest.mark.parametrize("stop", ["terminate", "kill"])
def test_a_run_that_was_stopped_beforehand_starts_nothing(tmp_path: Path, stop: str) -> None:
    one = Forked(lambda tick: (tmp_path / "ran").touch())(TICK)
    getattr(one, stop)()
    assert one.run() == Outcome("the run was stopped before it began")
    assert not (tmp_path / "ran").exists()


def test_terminate_sets_lost_raises_lock_lost_and_fails_the_run(tmp_path: Path) -> None:
    def job(tick: Any) -> None:
        try:
            (tmp_path / "ready").write_text("yes")
            for _ in range(600):  # a signal that arrives just before a sleep is handled only after it
                time.sleep(0.1)
        except errors.LockLost:
            (tmp_path / "lost").write_text(str(tick.lost.is_set()))
        with pytest.raises(errors.LockLost):
            tick.check()

    one = Forked(job)(TICK)
    assert str(run_and_stop(one, tmp_path / "ready", one.terminate).error).startswith("LockLost: the run 7")
    assert (tmp_path / "lost").read_text() == "True"


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_a_coroutine_runs_under_the_runners_library_and_is_cancelled(tmp_path: Path, library: str) -> None:
    async def job(tick: Any) -> None:
        try:
            await sys.modules[library].sleep(0.001)
            (tmp_path / "ready").write_text("yes")
            await anyio.sleep(60)
        finally:
            (tmp_path / "lost").write_text(str(tick.lost.is_set()))

    async def main() -> Outcome:
        one = Forked(job)(TICK)
        return await anyio.to_thread.run_sync(run_and_stop, one, tmp_path / "ready", one.terminate)

    assert str(anyio.run(main, backend=library).error).startswith("LockLost")
    assert (tmp_path / "lost").read_text() == "True"


@on_linux
@pytest.mark.parametrize("stop", ["terminate", "kill", "return"])
def test_no_daemon_outlives_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stop: str) -> None:
    def job(tick: Any) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        (tmp_path / "pid").write_text(str(start_daemon()))
        if stop != "return":
            time.sleep(60)

    monkeypatch.setattr(child, "STOP_S", 60 if stop == "kill" else 0.05)
    one = Forked(job)(TICK)
    outcome = run_and_stop(one, tmp_path / "pid", getattr(one, stop, lambda: None))
    assert outcome.exit_code == (None if stop == "return" else 137)
    assert not is_alive(int((tmp_path / "pid").read_text()))


def test_the_run_is_killed_if_its_guard_is(tmp_path: Path) -> None:
    def job(tick: Any) -> None:
        sleeper = subprocess.Popen(["sleep", "60"])
        (tmp_path / "pid").write_text(str(sleeper.pid))
        os.kill(os.getppid(), signal.SIGKILL)
        sleeper.wait()

    assert run(job).exit_code == 137
    wait_until(lambda: not is_alive(int((tmp_path / "pid").read_text())))


@on_linux
@pytest.mark.parametrize("executable", [sys.executable, "/usr/bin/uwsgi"])
def test_all_runs_die_with_a_killed_runner_even_if_another_fork_holds_its_sockets(executable: str) -> None:
    done = program(f"""
import ctypes
sys.executable = {executable!r}
ready, is_ready = os.pipe()
def job(tick):
    subprocess.run(["sh", "-c", "sleep 60 >&- 2>&- & echo $!"], start_new_session=True)
    print(os.getpid())
    os.write(is_ready, b".")
    time.sleep(60)
for _ in range(4):
    start(job)
for _ in range(4):
    os.read(ready, 1)
bystander = ctypes.PyDLL(None).fork()  # Python's fork handlers do not run
if bystander == 0:
    os.closerange(1, 3)
    ctypes.PyDLL(None).sleep(60)
    os._exit(0)
print(bystander, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
""")
    *pids, bystander = map(int, done.stdout.split())
    try:
        assert len(pids) == 8, done.stderr
        wait_until(lambda: not any(map(is_alive, pids)))
    finally:
        os.kill(bystander, signal.SIGKILL)


def test_a_process_that_deadlocks_in_the_fork_is_ended() -> None:
    done = program("""
from tauraft.engine import supervisor
hangs, is_hanging = os.pipe()
os.register_at_fork(after_in_child=lambda: (os.write(is_hanging, b"."), time.sleep(90)))
for stop in ("terminate", "kill"):
    one = Forked(print)(tick)
    outcome = pool.submit(one.run)
    os.read(hangs, 1)
    getattr(one, stop)()
    print(outcome.result().error)
supervisor.CHECK_GUARD_S = 0.001
print(start(print).result().error)
""")
    assert (done.stdout.count("stopped before it began"), done.stdout.count("process hangs")) == (2, 1), done.stderr


def test_the_child_repeats_no_output_and_runs_no_handler_of_the_parent() -> None:
    done = program("""
import logging.handlers
logging.root.addHandler(logging.handlers.MemoryHandler(100, target=logging.StreamHandler(sys.stdout)))
atexit.register(print, "atexit")
signal.signal(signal.SIGUSR1, lambda *_: print("handler"))
woken, wake = os.pipe()
os.set_blocking(wake, False)
signal.set_wakeup_fd(wake)
print("before")
logging.warning("logged-before")
start(lambda tick: (logging.warning("logged-in-child"), print("child", end=" "))).result()
print(start(lambda tick: signal.raise_signal(signal.SIGUSR1)).result().error.split()[-1])
print(start(lambda tick: signal.raise_signal(signal.SIGTERM)).result().error)
os.write(wake, b"quiet")
print(os.read(woken, 100).decode())
""")
    expected = ["None", "SIGUSR1", "atexit", "before", "child", "logged-before", "logged-in-child", "quiet"]
    assert (sorted(done.stdout.split()), done.stderr) == (expected, "")


@pytest.mark.parametrize("handler", ["signal.SIG_IGN", "reap"])
def test_the_exit_code_arrives_although_the_application_reaps_children(handler: str) -> None:
    done = program(f"""
def reap(*_):
    try:
        print("reaped", os.waitpid(-1, os.WNOHANG)[1], file=sys.stderr)
    except ChildProcessError:
        pass
signal.signal(signal.SIGCHLD, {handler})
print(start(lambda tick: os._exit(subprocess.run(["sh", "-c", "exit 3"]).returncode)).result().exit_code)
""")
    assert done.stdout == "3\n"
    assert set(done.stderr.splitlines()) <= {"reaped 0"}


def test_a_command_gets_its_input_and_lasts_until_its_background_process_ends() -> None:
    output = {1: b"", 2: b""}

    def on_output(number: int, written: bytes) -> None:
        output[number] += written

    command = ["sh", "-c", "cat; (sleep 0.1; echo late >&2) & exit 4"]
    assert Supervisor("c", 5).run_command(command, env=os.environ, stdin=b"in", on_output=on_output) == 4
    assert output == {1: b"in", 2: b"late\n"}


def test_a_command_dies_of_an_outside_sigterm() -> None:
    supervisor = Supervisor("c", 5)
    assert supervisor.run_command(["sh", "-c", "kill $$; sleep 10"], env=os.environ) == -signal.SIGTERM
    assert supervisor.got_sigterm


def test_keep_daemons_leaves_a_daemon_running(tmp_path: Path) -> None:
    script = "import subprocess as s; print(s.Popen(['sleep', '60'], start_new_session=True).pid, flush=True)"
    output = bytearray()
    command = [sys.executable, "-I", "-S", "-c", script]
    Supervisor("c", 5).run_command(
        command, env={**os.environ}, on_output=lambda _, b: output.extend(b), keep_daemons=True
    )
    assert is_alive(int(output))
    os.kill(int(output), signal.SIGKILL)


def test_a_finished_run_leaves_no_descriptor_thread_or_zombie() -> None:
    def counts() -> tuple[int, int, int]:
        return psutil.Process().num_fds(), threading.active_count(), len(psutil.Process().children())

    before = counts()
    with pytest.raises(FileNotFoundError):
        Supervisor("c", 5).run_command(["/nowhere"], env={}, stdin=b"", on_output=print)
    assert run(lambda tick: None) == Outcome(None)
    assert all(now <= earlier for now, earlier in zip(counts(), before, strict=True))
