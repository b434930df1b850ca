"""Decides where a third-party handler can be stopped without damage, and stops it there from another thread.

A rollback relies on tauraft's own code having run to its end: an exception in the middle of a table's write could leave
a row without its index entry. A handler is therefore stopped only while no call that it made into tauraft is under way.
There, an exception is no different from one that the handler raises itself.
"""

from __future__ import annotations

import threading  # noqa: TID251 - an abandoned thread must wait for ever
import traceback
from collections.abc import Iterable
from itertools import dropwhile, takewhile
from typing import Final

from tauraft.util.stacks import raise_in_thread

# The modules from which handlers are called.
_CALLERS: Final = (f"{__package__}.monitor", f"{__package__}.guard", "tauraft.util.helper_threads")
_OWN: Final = ("tauraft.", "tauraft_plugins.", "tauraft_primitives.", "sortedcontainers.")
_DEBUGGERS: Final = ("bdb", "pdb", "pydevd", "_pydevd", "debugpy")


class HandlerTimeout(BaseException):
    """Raised in a handler that has run for too long. ``except Exception`` does not catch it."""

    def __str__(self) -> str:
        return "the handler did not return in time, and was stopped; split its work into smaller commands"


class OutOfMemory(Exception):
    """Replaces a handler's ``MemoryError`` where it may fail the command, and need not stop the replica."""


class _Abandoned(BaseException):
    """Blocks the thread in which it is raised for ever.

    Python creates an exception before it runs any ``except`` or ``finally`` block for it. The thread therefore never
    touches the tables again, even if the call that blocks it returns.
    """

    def __init__(self) -> None:
        threading.Event().wait()


def interrupt(thread: int) -> bool:
    """Raise ``HandlerTimeout`` in the handler that this thread runs. Return False if that is unsafe at the moment."""
    return raise_in_thread(thread, HandlerTimeout, _is_in_handler)


def abandon(thread: int) -> bool:
    """Keep this thread from ever running its handler further. Return False if that is unsafe at the moment."""
    return raise_in_thread(thread, _Abandoned, _is_in_handler)


def was_raised_in_handler(error: BaseException) -> bool:
    """Return whether ``error`` began in a handler's own code, and so has interrupted none of tauraft's."""
    modules = [frame.f_globals.get("__name__") or "" for frame, _ in traceback.walk_tb(error.__traceback__)]
    return _is_in_handler(reversed(modules))


def _is_in_handler(modules: Iterable[str]) -> bool:
    """Return whether a stack, innermost call first, has only third-party code above the wrappers of a handler.

    A handler that rests in a debugger does not count, because it is not at fault.
    """
    inner = list(takewhile(lambda module: module not in _CALLERS, modules))
    wrappers = list(dropwhile(lambda module: not module.startswith(_OWN), inner))
    return (
        len(wrappers) < len(inner)
        and all(module.startswith("tauraft.") for module in wrappers)
        and not any(module.startswith(_DEBUGGERS) for module in inner)
    )
