"""Runs a tick of a cron job in a child process, which can be stopped where a thread cannot.

The runner recognises a job whose function is an ``InChild``, and gets a ``Child`` from it for each tick. ``Spawned``
wraps the function of a job with ``process="spawn"``. `tauraft cron run` has another subclass for shell commands. Both
leave the processes to ``tauraft.handle.Supervisor``.
"""

from __future__ import annotations

import signal
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from subprocess import CalledProcessError
from types import SimpleNamespace
from typing import Any, Final, Protocol

from tauraft import errors
from tauraft.handle import Supervisor, Tenure, in_words
from tauraft_primitives.cron.importing import Reference, note_declaration, reference_to
from tauraft_primitives.cron.messages import MAX_ERROR_BYTES
from tauraft_primitives.cron.tracebacks import shortened

STOP_S: Final = 5.0  # between SIGTERM and SIGKILL


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a run ended. ``error`` is None if it succeeded. ``exit_code`` is 128 + n if signal n killed the process."""

    error: str | None
    exit_code: int | None = None
    output: str = ""
    is_interrupted: bool = False  # something other than the job has disturbed the process (SAFETY 102)
    traceback: str = ""  # the whole traceback of a function that has raised an exception in a child process
    got_sigterm: bool = False  # the signal may come from a stop of the service, or from the job itself


class Child(Protocol):
    """One run of a job. Creating it starts nothing.

    ``terminate`` and ``kill`` never block or raise, and work from any thread before, during and after ``run``. If one
    of them was called before, ``run`` starts nothing and returns an error.
    """

    def bind(self, tenure: Tenure, limit: Tenure) -> None:
        """Terminate the run when ``tenure`` is lost, and kill it when ``limit`` is, even if this process is frozen."""

    def run(self) -> Outcome:
        """Start the run, and return when none of its processes is left. Call this once, in a worker thread."""

    def terminate(self) -> None:
        """Send SIGTERM to all processes of the run, and SIGKILL after ``STOP_S``."""

    def kill(self) -> None:
        """Send SIGKILL to all processes of the run."""


class InChild(ABC):
    """The function of a job that runs in a child process."""

    @abstractmethod
    def __call__(self, tick: Any) -> Child:
        """Return the run for ``tick``, without starting it. An async runner calls this in its event loop."""


def in_process(process: object, holder: object, job: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``function``, wrapped as the option ``process`` asks. The job's decorator must call this directly."""
    if not process:
        return function
    if process != "spawn":
        raise errors.InvalidArgument(f'process must be "spawn" or False, got {process!r:.50}', option="process")
    key = getattr(holder, "namespace", ""), job
    if Supervisor.is_in_child():  # this process takes no runs
        note_declaration(key, function)
        return function
    return Spawned(reference_to(key, function, sys._getframe(2)), function)


class Spawned(InChild):
    """Imports and calls a function in a fresh interpreter, which inherits no connection, lock or thread."""

    def __init__(self, reference: Reference, function: Callable[..., Any]) -> None:
        self._reference, self._function = reference, function

    def __call__(self, tick: Any) -> Child:
        fields = {name: getattr(tick, name) for name in ("job", "scheduled_at", "token", "attempt", "args")}
        reference = self._reference.unless_renamed(self._function)
        load = partial(_load, reference, SimpleNamespace(**fields, lost=type(tick.lost)(None)))
        return SupervisedChild(tick.job, lambda one: _outcome_of_call(one, *one.spawn_function(load, _stopped(tick))))


def _load(reference: Reference, tick: Any) -> Callable[[Any], object]:
    function = reference.load()
    return lambda flag: function(_TickInChild(tick, flag))


def _outcome_of_call(supervisor: Supervisor, code: int, error: str | None) -> Outcome:
    output = shortened("\n".join(filter(None, [supervisor.traceback, supervisor.warning])))
    if error is not None:
        error = error.encode()[:MAX_ERROR_BYTES].decode(errors="ignore")
        return Outcome(error, output=output, traceback=supervisor.traceback)
    return outcome_of_exit(code) if code else Outcome(None, output=output)


class SupervisedChild:
    """A ``Child`` that passes a new supervisor to ``run``, and reports a process that cannot be started as a failure."""

    def __init__(self, job: str, run: Callable[[Supervisor], Outcome]) -> None:
        Supervisor.check_platform(f"the option `process` of job {job!r}")
        self._supervisor = Supervisor(f"job {job!r}", STOP_S, logs_traceback=False)  # ``failure_log.py`` logs it
        self._run = run

    def bind(self, tenure: Tenure, limit: Tenure) -> None:
        self._supervisor.bind(tenure, limit)

    def run(self) -> Outcome:
        try:
            outcome = self._run(self._supervisor)
        except InterruptedError as error:
            return Outcome(str(error))
        except (OSError, RuntimeError) as error:  # Python refuses to fork while it shuts down
            return Outcome(f"the process could not be started: {in_words(error, MAX_ERROR_BYTES // 2)}")
        if self._supervisor.has_expired:
            return replace(outcome, error="the process was ended at the run's deadline", is_interrupted=True)
        return replace(outcome, got_sigterm=self._supervisor.got_sigterm)

    def terminate(self) -> None:
        self._supervisor.terminate()

    def kill(self) -> None:
        self._supervisor.kill()


def outcome_of_exit(code: int, output: str = "") -> Outcome:
    """Describe the end of a process that exited with ``code``, which is -n if signal n killed it."""
    if code >= 0:
        return Outcome(f"the process exited with code {code}" if code else None, code, output)
    name = next((one.name for one in signal.Signals if one == -code), f"signal {-code}")
    return Outcome(f"the process was killed by {name}", 128 - code, output)


def is_from_sigterm(error: BaseException) -> bool:
    """Return whether ``error`` or one of its causes says that SIGTERM has killed a subprocess (SAFETY 102)."""
    causes = [error]
    for one in causes:
        direct = (one.__cause__, *(one.exceptions if isinstance(one, BaseExceptionGroup) else ()))
        causes += [cause for cause in direct if cause is not None and id(cause) not in map(id, causes)]
    return any(isinstance(one, CalledProcessError) and one.returncode == -signal.SIGTERM for one in causes)


class _TickInChild:
    """The tick that a function gets in a child process. It is lost at its deadline, or when the guard says so."""

    def __init__(self, tick: Any, flag: Any) -> None:
        self._tick, self._flag = tick, flag
        self.lost = type(tick.lost)(flag)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._tick, name)

    def check(self) -> None:
        if self._flag.is_due():
            raise _stopped(self._tick)


def _stopped(tick: Any) -> errors.LockLost:
    return errors.LockLost(f"the run {tick.token} of job {tick.job!r} was told to stop by SIGTERM", token=tick.token)
