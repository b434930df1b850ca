"""Tests the child processes of cron jobs by themselves, without a cluster."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import anyio
import psutil
import pytest

from tauraft import errors
from tauraft.engine.bridge import SignalState
from tauraft.handle import Signal, Supervisor
from tauraft_primitives.cron import child
from tauraft_primitives.cron.child import Child, Outcome, in_process
from tests import spawned_jobs as jobs
from tests.polling import wait_until
from tests.processes import is_alive

pytestmark = pytest.mark.slow
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")

TICK = SimpleNamespace(job="j", scheduled_at=None, token=7, attempt=1, args={"user": 1}, lost=Signal(SignalState(None)))
PROGRAM = """
import os, signal, sys, time
from concurrent.futures import ThreadPoolExecutor
from tauraft.handle import Supervisor
from tauraft_primitives.cron.child import SupervisedChild, outcome_of_exit
pool = ThreadPoolExecutor(8)
def command(script):
    return SupervisedChild("j", lambda one: outcome_of_exit(one.run_command(["sh", "-c", script], env=os.environ)))
def start(script):
    return pool.submit(command(script).run)
"""


def spawned(function: Callable[..., object], *arguments: object) -> Child:
    """Return a run that calls ``function(*arguments, tick)``."""
    return in_process("spawn", None, "j", partial(function, *arguments))(TICK)


def run(expression: str) -> Outcome:
    return spawned(jobs.evaluate, expression).run()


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
    command = [sys.executable, "-W", "error", "-c", PROGRAM + text]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("leave", [sys.exit, os._exit])
def test_exit_code_0_is_no_success_after_a_stop(tmp_path: Path, leave: Callable[[int], None]) -> None:
    one = spawned(jobs.exit_when_stopped, tmp_path, leave)
    assert run_and_stop(one, tmp_path / "ready", one.terminate).error is not None


def test_an_exit_from_the_functions_own_sigterm_handler_is_a_failure_after_a_sigterm() -> None:
    outcome = run("signal.signal(15, lambda *_: sys.exit(0)), signal.raise_signal(15)")
    assert outcome.error is not None and outcome.got_sigterm


def test_a_function_runs_in_another_process_with_its_tick(tmp_path: Path) -> None:
    assert spawned(jobs.describe_tick, tmp_path / "seen").run() == Outcome(None)
    seen, _, pid = (tmp_path / "seen").read_text().rpartition(" ")
    assert seen == "{'user': 1} False" and int(pid) != os.getpid()


@pytest.mark.parametrize(
    ("job", "outcome"),
    [
        ("{}['x']", Outcome("KeyError: 'x'")),
        ("sys.exit(2)", Outcome("RuntimeError: the function tried to exit by raising SystemExit: 2")),
        ("os._exit(3)", Outcome("the process exited with code 3", 3)),
        ("os._exit(0)", Outcome(None)),
        ("sys.exit()", Outcome(None)),
        ("exit_in_coroutine()", Outcome(None)),
        ("os.kill(os.getpid(), signal.SIGKILL)", Outcome("the process was killed by SIGKILL", 137)),
    ],
)
def test_each_kind_of_child_failure_gives_its_error_text_and_exit_code(job: str, outcome: Outcome) -> None:
    found = run(job)
    assert (found.error, found.exit_code) == (outcome.error, outcome.exit_code)
    assert found.output.endswith(str(found.error)) if "Error" in str(found.error) else found.output == ""


def test_the_outcome_has_the_traceback() -> None:
    outcome = run("1 / 0")
    assert "eval(expression)" in outcome.output and "eval(expression)" in outcome.traceback


def test_a_killed_run_keeps_the_lines_that_it_has_printed(capfd: pytest.CaptureFixture[str]) -> None:
    run("print('printed'), os.kill(os.getpid(), signal.SIGKILL)")
    assert capfd.readouterr().out == "printed\n"


def test_a_supervisor_logs_the_traceback_by_default(caplog: pytest.LogCaptureFixture) -> None:
    Supervisor("job", 1).spawn_function(partial(partial, jobs.evaluate, "1 / 0"), errors.LockLost("stop"))
    assert "Traceback" in caplog.text and "eval(expression)" in caplog.text


@pytest.mark.parametrize("stop", ["terminate", "kill"])
def test_a_run_that_was_stopped_beforehand_starts_nothing(tmp_path: Path, stop: str) -> None:
    one = spawned(jobs.describe_tick, tmp_path / "ran")
    getattr(one, stop)()
    assert one.run() == Outcome("the run was stopped before it began")
    assert not (tmp_path / "ran").exists()


def test_terminate_sets_lost_raises_lock_lost_and_fails_the_run(tmp_path: Path) -> None:
    one = spawned(jobs.sleep_until_stopped, tmp_path)
    assert str(run_and_stop(one, tmp_path / "ready", one.terminate).error).startswith("LockLost: the run 7")
    assert (tmp_path / "lost").read_text() == "True" and (tmp_path / "checked").exists()


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_a_coroutine_runs_under_the_runners_library_and_is_cancelled(tmp_path: Path, library: str) -> None:
    async def main() -> Outcome:
        one = spawned(jobs.sleep_until_cancelled, tmp_path, library)
        return await anyio.to_thread.run_sync(run_and_stop, one, tmp_path / "ready", one.terminate)

    assert str(anyio.run(main, backend=library).error).startswith("LockLost")
    assert (tmp_path / "lost").read_text() == "True"


@on_linux
@pytest.mark.parametrize("stop", ["terminate", "kill", "return"])
def test_no_daemon_outlives_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stop: str) -> None:
    monkeypatch.setattr(child, "STOP_S", 60 if stop == "kill" else 0.05)
    one = spawned(jobs.start_daemon, tmp_path / "pid", 0 if stop == "return" else 60)
    outcome = run_and_stop(one, tmp_path / "pid", getattr(one, stop, lambda: None))
    assert outcome.exit_code == (None if stop == "return" else 137)
    assert not is_alive(int((tmp_path / "pid").read_text()))


def test_the_run_is_killed_if_its_guard_is(tmp_path: Path) -> None:
    assert spawned(jobs.kill_the_guard, tmp_path / "pid").run().exit_code == 137
    wait_until(lambda: not is_alive(int((tmp_path / "pid").read_text())))


@on_linux
@pytest.mark.parametrize("executable", [sys.executable, "/usr/bin/uwsgi"])
def test_all_runs_die_with_a_killed_runner_even_if_another_fork_holds_its_sockets(executable: str) -> None:
    done = program(f"""
import ctypes
sys.executable = {executable!r}
ready, is_ready = os.pipe()
os.set_inheritable(is_ready, True)
for _ in range(4):
    start(f"setsid sleep 60 >&- 2>&- & echo $! $$; echo >/dev/fd/{{is_ready}}; exec sleep 60")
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
    one = command("true")
    outcome = pool.submit(one.run)
    os.read(hangs, 1)
    getattr(one, stop)()
    print(outcome.result().error)
supervisor.CHECK_GUARD_S = 0.001
print(start("true").result().error)
""")
    assert (done.stdout.count("stopped before it began"), done.stdout.count("process hangs")) == (2, 1), done.stderr


def test_a_forked_guard_repeats_no_output_and_runs_no_handler_of_the_parent() -> None:
    done = program("""
import atexit
sys.executable = "/usr/bin/uwsgi"  # the guard then remains a copy of this process
atexit.register(print, "atexit")
signal.signal(signal.SIGTERM, lambda *_: print("handler", flush=True))
woken, wake = os.pipe()
os.set_blocking(wake, False)
signal.set_wakeup_fd(wake)
print("before")
print(start("kill -TERM $PPID").result().error)
os.write(wake, b"quiet")
print(os.read(woken, 100).decode())
""")
    assert (done.stdout.split(), done.stderr) == (["before", "None", "quiet", "atexit"], "")


@pytest.mark.parametrize("handler", ["signal.SIG_IGN", "reap"])
def test_the_exit_code_arrives_although_the_application_reaps_children(handler: str) -> None:
    done = program(f"""
def reap(*_):
    try:
        print("reaped", os.waitpid(-1, os.WNOHANG)[1], file=sys.stderr)
    except ChildProcessError:
        pass
signal.signal(signal.SIGCHLD, {handler})
print(start("sh -c 'exit 3'; exit $?").result().exit_code)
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
    assert run("None") == Outcome(None)
    assert all(now <= earlier for now, earlier in zip(counts(), before, strict=True))
