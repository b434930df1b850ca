"""The guard: the small process that stands between a ``Supervisor`` and the process that it runs.

The guard is the direct parent of that process, the *worker*. It delivers the supervisor's signals, and reports the
worker's exit code when no process of the run is left. If the supervisor's process dies, the guard kills them all at
once. A thread could not do that, because it would die together with its process. The guard also enforces the run's
deadlines, because that process may be frozen (SAFETY 101).

On Linux the guard is a subreaper, so every orphan of the run becomes its child, even after ``setsid`` or a double fork.
Elsewhere, it reaches only the worker's process group.

This file runs as a script, and therefore imports only the standard library. The two sides exchange lines on a socket:

- The supervisor sends ``signal NUMBER`` and ``terminate``.
- The guard sends ``daemons COUNT`` if it has to terminate leftover processes, ``expired true`` if a deadline has passed,
  and finally ``exit CODE``.
"""

from __future__ import annotations

import mmap
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache

POLL_S = 0.2  # the interval for changes that no signal announces
KILL_AGAIN_S = 0.02
LINGER_S = 1.0  # the helper processes of multiprocessing exit by themselves, but only after the worker
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
NOT_RUN = 127  # the exit code of a worker that did not get to its work, and so must never look successful

# A run lasts as long as one of these scopes contains a process. With ``GROUP``, processes outside the scope are left
# alone. With the other two, they get the same signals, and are terminated when the scope is empty.
GROUP, SESSION, WORKER = "group", "session", "worker"


class RunState:
    """The memory that the supervisor, the guard and the worker share. None of them ever waits for another to use it.

    Each field is one aligned word. The file ``descriptor`` begins as ``SIZE_BYTES`` zeros, which mean "not set". The
    descriptor is -1 if the supervisor shares nothing, because tauraft was upgraded on disk after its process started.
    """

    # The supervisor writes the two deadlines. The flags record a SIGTERM from the guard, and one from anybody else.
    TERMINATE_AT, KILL_AT, WAS_TOLD_TO_STOP, GOT_OUTSIDE_SIGTERM = range(4)
    SIZE_BYTES = 32

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._fields = memoryview(mmap.mmap(descriptor, self.SIZE_BYTES)).cast("d")

    def set(self, field: int, value: float = 1) -> None:
        with suppress(ValueError):  # a renewal may coincide with ``close``
            self._fields[field] = value

    def is_set(self, field: int) -> bool:
        return bool(self._fields[field])

    def seconds_until(self, field: int) -> float:
        # The clock is read first, so that a pause between the two reads cannot make a renewed deadline look expired.
        now = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))  # as ``system.BOOT_CLOCK``
        return (self._fields[field] or float("inf")) - now

    def must_stop(self) -> bool:
        return self.is_set(self.WAS_TOLD_TO_STOP) or self.seconds_until(self.TERMINATE_AT) <= 0

    def close(self) -> None:
        self._fields.release()


class Guard:
    """Watches over the child process ``worker`` for the parent process ``owner``. All signals must be blocked."""

    def __init__(self, scope: str, grace_s: float, owner: int, worker: int, link: int, state: RunState) -> None:
        self._state = state
        self._has_expired = False
        self._scope = scope
        self._grace_s = grace_s
        self._owner = owner
        self._worker = worker
        self._link = link
        self._unread = b""
        self._is_orphan = False
        self._code: int | None = None
        self._kill_at = float("inf")
        self._is_ending = False
        self._daemons = 0
        self._exited_at = float("inf")

    def run(self, gate: int) -> None:
        """Let the worker begin by writing to the pipe ``gate``, and return when the run is over."""
        woken, wake = os.pipe()
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.signal(signal.SIGTERM, lambda number, frame: self._state.set(RunState.GOT_OUTSIDE_SIGTERM))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD, signal.SIGTERM])
        events = select.poll()
        events.register(woken, select.POLLIN)
        events.register(self._link, select.POLLIN)
        self._enforce_deadlines()
        if os.getppid() == self._owner and not self._has_expired:
            with suppress(OSError):
                os.write(gate, b"go")
        os.close(gate)
        while not self._is_over():
            # The end of the socket is not enough, because a child that the owner has forked may hold a copy of it.
            if self._is_orphan or os.getppid() != self._owner:
                self._end(after_s=0)
            wait_s = min(POLL_S, self._enforce_deadlines(), self._kill_at - time.monotonic())
            if wait_s <= 0:
                self._signal(signal.SIGKILL)  # repeatedly, because a process may fork while the others are listed
                wait_s = KILL_AGAIN_S
            for descriptor, _ in events.poll(wait_s * 1000):
                if descriptor == woken:
                    os.read(woken, 4096)
                elif not self._obey():
                    self._is_orphan = True
                    events.unregister(self._link)
        # Reports come last, because a write blocks while the socket to a frozen supervisor is full of log records.
        if self._daemons:
            self._report(f"daemons {self._daemons}")
        if self._has_expired:
            self._report("expired true")
        self._report(f"exit {self._code}")

    def _enforce_deadlines(self) -> float:
        """Begin to end the run if a deadline has passed. Return the seconds until the next one."""
        next_s = float("inf")
        for field, grace_s in ((RunState.KILL_AT, 0.0), (RunState.TERMINATE_AT, self._grace_s)):
            if (left_s := self._state.seconds_until(field)) > 0:
                next_s = min(next_s, left_s)
            else:
                self._has_expired = True
                self._end(after_s=grace_s)
        return next_s

    def _obey(self) -> bool:
        """Carry out the supervisor's requests. Return False if it has closed the socket."""
        try:
            received = os.read(self._link, 4096)
        except OSError:
            return False
        *lines, self._unread = (self._unread + received).split(b"\n")
        for line in lines:
            if line == b"terminate":
                self._end(after_s=self._grace_s)
            elif (number := int(line.split()[1])) == signal.SIGKILL:
                self._end(after_s=0)
            else:
                self._signal(number)
        return bool(received)

    def _end(self, after_s: float) -> None:
        if after_s > 0 and not self._is_ending:
            self._signal(signal.SIGTERM)
        self._is_ending = True
        self._kill_at = min(self._kill_at, time.monotonic() + after_s)

    def _is_over(self) -> bool:
        """Return whether no process of the run is left. Start terminating those that have outlived the scope."""
        has_children = self._reap()
        if self._code is None:
            return False
        if not has_children and not send_to_group(self._worker, 0):
            return True
        left = _processes_of_run(self._worker)
        if left is None:
            left = [(self._worker, self._worker, self._worker)] if send_to_group(self._worker, 0) else []
        if self._scope == GROUP:
            return all(group != self._worker for _, group, _ in left)
        if self._scope == WORKER:
            is_scope_empty = time.monotonic() >= self._exited_at + LINGER_S
        else:
            is_scope_empty = all(session != self._worker for _, _, session in left)
        if left and is_scope_empty and not self._is_ending:
            self._daemons = len(left)
            self._end(after_s=self._grace_s)
        return not left and not self._reap()

    def _reap(self) -> bool:
        """Collect the children that have exited, and return whether others remain."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._worker and self._code is None:
                    self._code = os.waitstatus_to_exitcode(ended[1])
                    self._exited_at = time.monotonic()
        except ChildProcessError:
            return False
        return True

    def _signal(self, number: int) -> None:
        if number == signal.SIGTERM and self._code is None:
            self._state.set(RunState.WAS_TOLD_TO_STOP)
        has_group = send_to_group(self._worker, number)
        others = {self._worker} if self._code is None and not has_group else set()  # it has not called setsid yet
        if self._scope != GROUP:
            others |= {pid for pid, group, _ in _processes_of_run(self._worker) or () if group != self._worker}
        for pid in others:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)

    def _report(self, line: str) -> None:
        with suppress(OSError):
            os.write(self._link, f"\n{line}\n".encode())  # a worker that was killed may have left half a line


def send_to_group(group: int, number: int) -> bool:
    """Send a signal to a process group, and return whether the group exists."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # its processes have changed their user, as under sudo; macOS also raises this if all are zombies
    return True


def _processes_of_run(worker: int) -> list[tuple[int, int, int]] | None:
    """Return the pid, group and session of each live process that descends from this one or is in the worker's session.

    Return None if ``/proc`` does not describe this pid namespace. Zombies are left out, because a container without an
    init process never reaps them.
    """
    try:
        if os.readlink("/proc/self") != str(os.getpid()):
            return None
    except OSError:
        return None
    children: dict[int, list[int]] = {}
    live: dict[int, tuple[int, int, int]] = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # the command may itself contain spaces and brackets
            children.setdefault(int(fields[1]), []).append(pid)
            if fields[0] not in b"ZX" or int(fields[17]) > 1:  # a zombie's other threads may still be running
                live[pid] = (pid, int(fields[2]), int(fields[3]))
    descendants = children.pop(os.getpid(), [])
    for pid in descendants:
        descendants += children.pop(pid, [])
    found = set(descendants)
    return [process for pid, process in live.items() if pid in found or process[2] == worker]


@cache
def prctl() -> Callable[[int, int], object]:
    """Return Linux's ``prctl``, or a function that does nothing where it is unavailable."""
    try:
        import ctypes

        call = ctypes.CDLL(None).prctl
    except ImportError, OSError, AttributeError:
        return lambda option, value: None
    call.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    return lambda option, value: call(option, value, 0, 0, 0)


def report(link: int, kind: str, value: object) -> None:
    """Send the supervisor a line with ``value`` as JSON."""
    import json  # a forked process has it already, and most guards do not need it

    line = f"\n{kind} {json.dumps(value)}\n".encode()
    while line:
        line = line[os.write(link, line) :]


def spawn(grace_s: str, owner: str, descriptors: str, *command: str) -> None:
    """Start ``command`` as the worker, with all signals blocked, and guard it. No code of the application runs here."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    link, _, state = descriptors.partition(",")
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)  # the application may ignore them
    prctl()(PR_SET_CHILD_SUBREAPER, 1)
    prctl()(PR_SET_PDEATHSIG, signal.SIGCHLD)
    gate, opens_gate = os.pipe()
    worker = os.fork()
    if worker == 0:
        try:
            os.close(opens_gate)
            os.setsid()
            prctl()(PR_SET_PDEATHSIG, signal.SIGKILL)
            os.write(int(link), f"\nworker {os.getpid()}\n".encode())
            if os.read(gate, 2):
                os.execvp(command[0], command)
        finally:
            os._exit(NOT_RUN)
    Guard(WORKER, float(grace_s), int(owner), worker, int(link), RunState(int(state or -1))).run(opens_gate)


def main(scope: str, grace_s: str, owner: str, worker: str, link: str, gate: str, state: str = "-1") -> None:
    Guard(scope, float(grace_s), int(owner), int(worker), int(link), RunState(int(state))).run(int(gate))


if __name__ == "__main__":
    if sys.argv[1] == "spawn":
        spawn(*sys.argv[2:])
    else:
        main(*sys.argv[1:])
