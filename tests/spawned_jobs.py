"""Functions that tests run in a spawned process. They are not in the tests' modules, which take long to import."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tauraft import errors
from tauraft.engine.processes.guard import RunState

LONG_S = 600  # a test that waits this long has failed


def evaluate(expression: str, tick: Any) -> object:
    return eval(expression)


def write_pid(file: Path, pid: int) -> None:
    file.with_suffix(".new").write_text(str(pid))
    file.with_suffix(".new").rename(file)


def hang(pid_file: Path, tick: Any) -> None:
    write_pid(pid_file, os.getpid())
    time.sleep(LONG_S)


def stubborn_at_first(pid_file: Path, tick: Any) -> None:
    """Ignore SIGTERM and hang in the first run, and succeed in the second."""
    if not pid_file.exists():
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        hang(pid_file, tick)


def divide_after_sigterm(target: Callable[[], int], divisor: int, tick: Any) -> float:
    os.kill(target(), signal.SIGTERM)
    tick.check()
    return 1 / divisor


def fail_as_in_shutdown(tick: Any) -> None:
    raise RuntimeError("cannot schedule new futures after interpreter shutdown")


def fail_of_sigterm(sends_it: bool, tick: Any) -> None:
    if sends_it:
        signal.raise_signal(signal.SIGTERM)
    raise subprocess.CalledProcessError(-signal.SIGTERM, "converter")


async def exit_in_coroutine() -> None:
    sys.exit(0)


def exit_when_stopped(folder: Path, leave: Callable[[int], None], tick: Any) -> None:
    try:
        (folder / "ready").write_text("yes")
        tick.lost.wait(60)
    finally:
        leave(0)


def describe_tick(file: Path, tick: Any) -> None:
    tick.check()
    file.write_text(f"{tick.args} {tick.lost.wait(0.01)} {os.getpid()}")


def sleep_until_stopped(folder: Path, tick: Any) -> None:
    try:
        (folder / "ready").write_text("yes")
        for _ in range(600):  # a signal that arrives just before a sleep is handled only after it
            time.sleep(0.1)
    except errors.LockLost:
        (folder / "lost").write_text(str(tick.lost.is_set()))
    try:
        tick.check()
    except errors.LockLost:
        (folder / "checked").touch()


async def sleep_until_cancelled(folder: Path, library: str, tick: Any) -> None:
    try:
        await sys.modules[library].sleep(0.001)
        (folder / "ready").write_text("yes")
        await sys.modules[library].sleep(60)
    finally:
        (folder / "lost").write_text(str(tick.lost.is_set()))


def start_daemon(pid_file: Path, then_sleep_s: float, tick: Any) -> None:
    """Start a process that ignores SIGTERM, has its own session, and whose parent has exited."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    script = "trap '' TERM; sleep 60 >&- 2>&- & echo $!"
    write_pid(pid_file, int(subprocess.check_output(["sh", "-c", script], start_new_session=True)))
    time.sleep(then_sleep_s)


def kill_the_guard(pid_file: Path, tick: Any) -> None:
    sleeper = subprocess.Popen(["sleep", "60"])
    write_pid(pid_file, sleeper.pid)
    os.kill(os.getppid(), signal.SIGKILL)
    sleeper.wait()


def clean_up_after_the_deadline(file: Path, flag: Any) -> None:
    """Let the deadline pass while SIGTERM is blocked, and deliver the signal during the cleanup."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    flag._state.set(RunState.TERMINATE_AT, 0.001)
    assert flag.is_due()
    signal.raise_signal(signal.SIGTERM)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    file.touch()
