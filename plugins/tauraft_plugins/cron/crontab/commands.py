"""Runs the command of a crontab entry on this host, and checks beforehand that this host can run it.

The command, its user, its input and its variables come from the local file only. Of a tick, which is replicated state
that any client can cause, the command sees nothing but the fencing token.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tauraft.handle import Supervisor, Tasks
from tauraft_plugins.cron.crontab.parser import Entry, Remark
from tauraft_primitives.cron.child import STOP_S, Child, InChild, Outcome, SupervisedChild, outcome_of_exit
from tauraft_primitives.cron.messages import MAX_OUTPUT_BYTES

if TYPE_CHECKING:
    import pwd

DEFAULTS: Final = {"SHELL": "/bin/sh", "PATH": "/usr/bin:/bin"}
ERROR_LINES: Final = 10  # an error is also logged, so it repeats only this much of the output
ERROR_CHARACTERS: Final = 500
POLL_S: Final = 0.05
KILL_S: Final = 1.0  # the time for SIGKILL to take effect
_SHELL_WORDS: Final = frozenset({
    "case", "cd", "command", "echo", "eval", "exec", "exit", "export", "false", "for", "if", "kill", "printf", "read",
    "set", "source", "test", "time", "trap", "true", "ulimit", "umask", "unset", "until", "while",
})  # fmt: skip


class RunningCommands:
    """The commands that this process is running, which a shutdown can terminate."""

    def __init__(self) -> None:
        self._supervisors: set[Supervisor] = set()
        self._is_terminating = False

    def run(self, command: Callable[[Any, Supervisor], Outcome], tick: Any, supervisor: Supervisor) -> Outcome:
        """Call ``command``. If a shutdown terminates it, hold its outcome back until the run is lost.

        The command has not finished its work, whatever its exit code is, and ``at_least_once`` repeats only lost runs.
        """
        self._supervisors.add(supervisor)
        try:
            if self._is_terminating:
                supervisor.terminate()
            return command(tick, supervisor)
        finally:
            self._supervisors.discard(supervisor)
            if self._is_terminating:
                tick.lost.wait()

    def terminate(self) -> None:
        """Send SIGTERM to all commands and SIGKILL after ``STOP_S``, and wait until they have ended."""
        self._is_terminating = True
        for supervisor in list(self._supervisors):
            supervisor.terminate()
        for _ in range(round((STOP_S + KILL_S) / POLL_S)):
            if self._supervisors:
                Tasks().pause(POLL_S)


@dataclass(frozen=True, slots=True)
class ShellCommand(InChild):
    """The function of the job ``name``, which runs ``entry``. The entry's variables are added to ``inherited``.

    ``taken_by`` gets the time of a tick, and returns the name of another job that runs the entry instead, or None.
    """

    name: str
    entry: Entry
    inherited: Mapping[str, str]
    running: RunningCommands
    taken_by: Callable[[datetime], str | None]

    def __call__(self, tick: Any) -> Child:
        return SupervisedChild(self.name, partial(self.running.run, self._run, tick))

    def _run(self, tick: Any, supervisor: Supervisor) -> Outcome:
        entry, tail = self.entry, bytearray()
        if tick.job != self.name:
            return Outcome(f"{self.name!r} is a line of a crontab, and cannot be the function of another schedule")
        if (other := self.taken_by(tick.scheduled_at)) is not None:
            return Outcome(None, output=f"tauraft: the command was not started, because it runs as the job {other}\n")

        def on_output(descriptor: int, written: bytes) -> None:
            tail[:] = (tail + written)[-MAX_OUTPUT_BYTES - 1 :]  # one more, to detect a truncation
            with suppress(OSError):  # the command goes on if the disk is full or nobody reads our output
                while written:
                    written = written[os.write(descriptor, written) :]

        env = {**_environment(entry, self.inherited), "TAURAFT_TOKEN": str(tick.token)}
        # System users often have no home directory. One that the crontab names must exist, because the command may
        # rely on it.
        cwd = env["HOME"] if "HOME" in entry.variables or os.path.isdir(env["HOME"]) else "/"
        code = supervisor.run_command(
            [env["SHELL"], "-c", _as_in_file(entry.command)],
            env=env,
            cwd=cwd,
            user=entry.user if os.geteuid() == 0 else None,
            stdin=entry.stdin.encode(),
            on_output=on_output,
        )
        output = tail.decode(errors="replace").replace("\0", "\ufffd").encode()
        if len(output) > MAX_OUTPUT_BYTES:
            output = b"[...]" + output[len("[...]") - MAX_OUTPUT_BYTES :]
        return outcome_of_command(code, output.decode(errors="ignore"))


def outcome_of_command(code: int, output: str) -> Outcome:
    """Describe the end of a command. A failure's error ends with the last lines of ``output``, which often say why."""
    outcome = outcome_of_exit(code, output)
    if outcome.error is None or not output.strip():
        return outcome
    end = "\n".join(output.rstrip().splitlines()[-ERROR_LINES:])[-ERROR_CHARACTERS:]
    printable = re.sub(r"[\0-\x08\x0b-\x1f\x7f-\x9f]", lambda found: f"\\x{ord(found[0]):02x}", end)
    return replace(outcome, error=f"{outcome.error}\n{printable}")


def own_environment() -> dict[str, str]:
    """Return this process's variables, except tauraft's, which may hold a key, and those that systemd meant for it."""
    hidden = ("TAURAFT_", "NOTIFY_SOCKET", "WATCHDOG_")
    return {name: value for name, value in os.environ.items() if not name.startswith(hidden)}


def host_problems(entries: Sequence[Entry]) -> Iterator[Remark]:
    """Yield the reasons for which this process cannot run ``entries`` as they are written."""
    for entry in entries:
        account = _account(entry.user)
        if entry.user is not None and account is None:
            yield Remark(entry.line, f"the user {entry.user!r} does not exist on this host")
        elif account is not None and os.geteuid() not in (0, account.pw_uid):
            yield Remark(entry.line, f"the command must run as {entry.user!r}; start tauraft as that user or as root")
        env = {**DEFAULTS, **entry.variables}
        if shutil.which(env["SHELL"], path=env["PATH"]) is None:
            yield Remark(entry.line, f"the SHELL {env['SHELL']!r} does not exist on this host")


def possible_users(entries: Sequence[Entry], inherited: Mapping[str, str]) -> Iterator[Remark]:
    """Yield an error for each of ``entries``, which were parsed without a user column, that seems to have one."""
    for entry in entries:
        found = re.match(r"(\w[\w.@-]*\$?)\s+(?!\d*[<>]|[-&|;#])", entry.command)
        if found is None or found[1] in _SHELL_WORDS:
            continue
        path = _environment(entry, inherited)["PATH"]
        if _account(found[1]) is not None:
            why = "is the name of a user; pass --system if the file has a user column, or else --no-system"
        elif shutil.which(found[1], path=path) is None:
            why = f"is not a program in the crontab's PATH, {path}; {_advice_on_path(entry, found[1])}"
        else:
            continue
        yield Remark(entry.line, f"the command begins with {found[1]!r}, which {why}")


def _advice_on_path(entry: Entry, word: str) -> str:
    """Say what to do about a command's first ``word``, which is neither a user of this host nor in the entry's PATH."""
    if (program := shutil.which(word)) is None:
        return (
            "if it is a program, add its folder to a line PATH= above, or pass --keep-env where it is in tauraft's own "
            "PATH. If it is a user, pass --system. To skip this check, pass --no-system"
        )
    advice = f"add {os.path.dirname(program)} to a line PATH= above"
    return advice if "PATH" in entry.variables else f"{advice}, or pass --keep-env"  # the file's PATH would win


def _environment(entry: Entry, inherited: Mapping[str, str]) -> dict[str, str]:
    account = _account(entry.user)
    if account is None:  # a container may run under a user id that has no name
        home, names = os.environ.get("HOME", "/"), {}
    else:
        home, names = account.pw_dir, {"LOGNAME": account.pw_name, "USER": account.pw_name}
    if entry.user is None:
        home = inherited.get("HOME", home)
    variables = {_as_in_file(name): _as_in_file(value) for name, value in entry.variables.items() if name != "LOGNAME"}
    return {**DEFAULTS, **inherited, "SHELL": DEFAULTS["SHELL"], "HOME": home, **names, **variables}


def _account(user: str | None) -> pwd.struct_passwd | None:
    """Return the account of ``user``, or by default that of this process. Return None if it does not exist."""
    import pwd

    try:
        return pwd.getpwuid(os.geteuid()) if user is None else pwd.getpwnam(user)
    except KeyError:
        return None


def _as_in_file(text: str) -> str:
    """Return the string that reaches a command as the UTF-8 of ``text``, whatever this process's locale is."""
    return os.fsdecode(text.encode())
