"""Runs a tick of a cron job in a child process, which can be stopped where a thread cannot.

The runner recognises a job whose function is an ``InChild``, and gets a ``Child`` from it for each tick. ``Forked``
wraps the function of a job with ``process=True``. `tauraft cron run` has another subclass for shell commands. Both
leave the processes to ``tauraft.handle.Supervisor``.
"""

from __future__ import annotations

import signal
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from tauraft import errors
from tauraft.handle import Supervisor, in_words
from tauraft_primitives.cron.messages import MAX_ERROR_BYTES

STOP_S: Final = 5.0  # between SIGTERM and SIGKILL


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a run ended. ``error`` is None if it succeeded. ``exit_code`` is 128 + n if signal n killed the process."""

    error: str | None
    exit_code: int | None = None
    output: str = ""


class Child(Protocol):
    """One run of a job. Creating it starts nothing.

    ``terminate`` and ``kill`` never block or raise, and work from any thread before, during and after ``run``. If one
    of them was called before, ``run`` starts nothing and returns an error.
    """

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


class Forked(InChild):
    """Calls ``function`` in a forked copy of this process, so that it needs no pickling and no importable name."""

    def __init__(self, function: Callable[[Any], object]) -> None:
        self._function = function

    def __call__(self, tick: Any) -> Child:
        def call(flag: Any) -> object:
            return self._function(_TickInChild(tick, flag))

        def run(supervisor: Supervisor) -> Outcome:
            code, error = supervisor.run_function(call, _stopped(tick))
            if error is not None:
                return Outcome(error.encode()[:MAX_ERROR_BYTES].decode(errors="ignore"))
            return outcome_of_exit(code) if code else Outcome(None)

        return SupervisedChild(tick.job, run)


class SupervisedChild:
    """A ``Child`` that passes a new supervisor to ``run``, and reports a process that cannot be started as a failure."""

    def __init__(self, job: str, run: Callable[[Supervisor], Outcome]) -> None:
        self._supervisor = Supervisor(f"job {job!r}", STOP_S)
        self._run = run

    def run(self) -> Outcome:
        try:
            return self._run(self._supervisor)
        except InterruptedError as error:
            return Outcome(str(error))
        except (OSError, RuntimeError) as error:  # Python refuses to fork while it shuts down
            return Outcome(f"the process could not be started: {in_words(error, MAX_ERROR_BYTES // 2)}")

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


class _TickInChild:
    """The tick that a forked function gets. It is lost when the process gets SIGTERM."""

    def __init__(self, tick: Any, flag: Any) -> None:
        self._tick = tick
        self.lost = type(tick.lost)(flag)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._tick, name)

    def check(self) -> None:
        if self.lost.is_set():
            raise _stopped(self._tick)


def _stopped(tick: Any) -> errors.LockLost:
    return errors.LockLost(f"the run {tick.token} of job {tick.job!r} was told to stop by SIGTERM", token=tick.token)
