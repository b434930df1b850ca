"""Runs a child command for `tauraft lock run`, and makes sure that it does not outlive the lock.

The command gets its own process group, to which signals are forwarded. If the lock is lost, the group gets SIGTERM, and
SIGKILL after a grace period. The command counts as finished when no process of the group is left.

If this process itself is killed, the lock passes to the next holder within milliseconds, so the command must stop too.
``Supervisor`` sees to that, and also ends the command if the lock expires while this process is frozen.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from types import FrameType
from typing import Final

from tauraft.cli.signals import heard_while_waiting
from tauraft.engine.supervisor import Supervisor

FORWARDED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


class CommandUnderLock:
    """A child command that is terminated if its lock is lost.

    Call ``run`` once, in the main thread. ``lose`` may be called from any thread.
    """

    def __init__(self, command: Sequence[str], token: int, grace_s: float, tenure: object = None) -> None:
        self.is_lost = False
        self._command = command
        self._token = token
        self._supervisor = Supervisor("the command", grace_s)
        self._supervisor.bind(tenure)

    def run(self) -> int:
        """Run the command and return its exit code, or 128 + n if signal n killed it.

        Raises ``OSError`` if the command cannot be started.
        """
        # Install the handlers before the command starts, so that a signal never ends this process instead of it.
        before = {number: signal.signal(number, self._forward) for number in FORWARDED}
        try:
            with heard_while_waiting():
                env = {**os.environ, "TAURAFT_TOKEN": str(self._token)}
                code = self._supervisor.run_command(self._command, env=env, keep_daemons=True)
        except InterruptedError:  # the lock was lost before the command began
            code = -signal.SIGTERM
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        if self._supervisor.has_expired:
            self.is_lost = True
        return code if code >= 0 else 128 - code

    def lose(self) -> None:
        """Start terminating the command's process group, because the lock was lost."""
        self.is_lost = True
        self._supervisor.terminate()

    def _forward(self, number: int, frame: FrameType | None) -> None:
        self._supervisor.send_signal(number)
