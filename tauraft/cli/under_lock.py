"""Runs a child command for `tauraft lock run`, and makes sure that it does not outlive the lock.

The command gets its own process group, to which signals are forwarded. If the lock is lost, the group gets SIGTERM, and
SIGKILL after a grace period. The command counts as finished when no process of the group is left.

If this process itself is killed, the lock passes to the next holder within milliseconds, so the command must stop too.
A small second process, the *guard*, detects this when its pipe closes, and kills the group at once.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from types import FrameType
from typing import Final

from tauraft.cli.signals import heard_while_waiting
from tauraft.storage.processes import states_of_group

FORWARDED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
LOOK_AGAIN_S: Final = 0.02  # processes that are not our children cannot be waited for, so they are polled

# The guard is a separate process, because a thread would die together with this process. It reads the command's process
# id, which is followed by the word "done" unless this process was killed.
_GUARD: Final = """
import os, signal, sys
words = sys.stdin.buffer.read().split()
if len(words) == 1 and words[0].isdigit():
    try:
        os.killpg(int(words[0]), signal.SIGKILL)
    except ProcessLookupError:
        pass
"""


class CommandUnderLock:
    """A child command that is terminated if its lock is lost.

    Call ``run`` once, in the main thread. ``lose`` may be called from any thread.
    """

    def __init__(self, command: Sequence[str], token: int, grace_s: float) -> None:
        self.is_lost = False
        self._command = command
        self._token = token
        self._grace_s = grace_s
        self._process: subprocess.Popen[bytes] | None = None
        self._came_early: list[int] = []
        self._ender: threading.Thread | None = None
        self._lock = threading.Lock()

    def run(self) -> int:
        """Run the command and return its exit code, or 128 + n if signal n killed it.

        Raises ``OSError`` if the command cannot be started.
        """
        # Install the handlers before the command starts. A signal that ended this process would otherwise leave the
        # command running without its lock.
        before = {number: signal.signal(number, self._forward) for number in FORWARDED}
        try:
            guard = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _GUARD], stdin=subprocess.PIPE, start_new_session=True
            )
            process = self._start(guard)
            with self._lock:
                self._process = process
                if self.is_lost:
                    self._start_ending()
            for number in self._came_early:
                self._signal_group(number)
            with heard_while_waiting():
                code = process.wait()
                self._wait_for_group()
            if self._ender is not None:
                self._ender.join()
            guard.communicate(b"done")
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        return code if code >= 0 else 128 - code

    def _start(self, guard: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
        """Start the command, which the ``guard`` then kills if this process dies.

        The child sends its own process id to the guard before it runs the command. If this process sent the id, it
        could be killed before doing so, and the command would keep running without the lock.
        """
        assert guard.stdin is not None
        pipe = guard.stdin.fileno()
        try:
            return subprocess.Popen(
                self._command,
                env={**os.environ, "TAURAFT_TOKEN": str(self._token)},
                start_new_session=True,
                # This takes no lock, so it cannot deadlock on one that another thread held at the fork.
                preexec_fn=lambda: os.write(pipe, b"%d " % os.getpid()),
            )
        except OSError:
            guard.communicate(b"done")
            raise

    def _wait_for_group(self) -> None:
        """Wait for the rest of the command's process group, such as a worker that outlives its shell."""
        pause = threading.Event()
        while self._is_there() and self._works():
            pause.wait(10 * LOOK_AGAIN_S)

    def _works(self) -> bool:
        """Return whether the child's process group still contains a process that is not a zombie.

        Zombies are ignored because a container without an init process never reaps them.
        """
        assert self._process is not None
        group = self._process.pid
        with suppress(ChildProcessError):
            while os.waitpid(-group, os.WNOHANG)[0]:
                pass
        states = states_of_group(group)
        return states is None or bool(states - {"Z", "X"})

    def lose(self) -> None:
        """Start terminating the command's process group, because the lock was lost."""
        with self._lock:
            if not self.is_lost:
                self.is_lost = True
                if self._process is not None:
                    self._start_ending()

    def _start_ending(self) -> None:
        self._ender = threading.Thread(target=self._end_group, name="tauraft-end-command")
        self._ender.start()

    def _end_group(self) -> None:
        self._signal_group(signal.SIGTERM)
        pause = threading.Event()
        left_s = self._grace_s
        while left_s > 0 and self._is_there():
            pause.wait(LOOK_AGAIN_S)
            left_s -= LOOK_AGAIN_S
        self._signal_group(signal.SIGKILL)

    def _forward(self, number: int, frame: FrameType | None) -> None:
        if self._process is None:
            self._came_early.append(number)
        else:
            self._signal_group(number)

    def _is_there(self) -> bool:
        return self._signal_group(0)

    def _signal_group(self, number: int) -> bool:
        assert self._process is not None
        try:
            os.killpg(self._process.pid, number)
        except ProcessLookupError:
            return False  # the process group has already exited
        return True
