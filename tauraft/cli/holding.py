"""Runs a child process for as long as a lock, or any other hold, is held."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from tauraft.cli.output import print_error

if TYPE_CHECKING:
    from datetime import timedelta

    import tauraft

LOST: Final = 125
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127


def run_while_held(hold: tauraft.Hold, command: Sequence[str], *, what: str, grace_s: float | timedelta = 5.0) -> int:
    """Run ``command`` with the fencing token in TAURAFT_TOKEN, then release ``hold``. Call this in the main thread.

    If the hold is lost, the command's process group gets SIGTERM, and SIGKILL after ``grace_s``. ``what`` names the
    hold in the error message. Returns the command's exit code, 125 if the hold was lost, or 126 or 127 if the command
    could not be started.
    """
    from tauraft.engine.supervisor import Supervisor

    Supervisor.check_platform(f"running a command under {what}")
    from tauraft.cli.under_lock import CommandUnderLock
    from tauraft.errors import TauraftError
    from tauraft.types import as_seconds

    child = CommandUnderLock(command, hold.token, as_seconds(grace_s), getattr(hold, "_tenure", None))
    hold.lost.add_callback(child.lose)
    try:
        code = child.run()
    except FileNotFoundError as error:
        print_error("no-such-command", f"{command[0]}: {error.strerror}")
        code = NOT_FOUND
    except OSError as error:
        print_error("cannot-run", f"{command[0]}: {error.strerror}")
        code = NOT_EXECUTABLE
    if child.is_lost or hold.lost.is_set():
        why = ""
        try:
            hold.check()
        except TauraftError as error:
            why = f" ({error})"
        print_error("lock-lost", f"{what} was lost; the command was ended{why}", "applied")
        return LOST
    try:
        hold.release()
    except TauraftError as error:
        print_error(error.code, str(error), error.outcome)
        return LOST
    return code
