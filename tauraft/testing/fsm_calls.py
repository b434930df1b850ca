"""Catches the calls that a plugin must not make, for the rules ``clock``, ``random`` and ``io`` of ``check_fsm``.

Code that every member runs may not read a clock, draw random numbers or do any I/O. Code that one member runs may do
everything but cause a side effect or wait, because its result may be discarded, and the node waits for it.
"""

from __future__ import annotations

import _socket
import gc
import io
import random
import sys
import types
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, TextIO

from tauraft.fsm.declarations.outside_state import warn_of_state
from tauraft.fsm.declarations.unsent import check_truth_test
from tauraft.server.state_machine import TimerUnits

_ON_EVERY_MEMBER: Final = "code that every member runs, such as a migration or the function of an index, called {}; {}."
_REMEDIES: Final = {
    "clock": "clocks differ between members, so use context.wall_time or a time that is stored in the row",
    "random": "random numbers differ between members, so derive the value from the row",
    "io": "it must depend on nothing but the rows",
}
_SIDE_EFFECT: Final = (
    "a handler called {}; a handler must not wait or have side effects, because it may run more than once or never "
    "commit. Do that in the caller, or in a worker of a queue."
)
_CLOCKS: Final = frozenset(
    {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "process_time",
     "process_time_ns", "thread_time", "clock_gettime", "clock_gettime_ns", "localtime", "gmtime", "sleep", "ctime"}
)  # fmt: skip
_IO_MODULES: Final = frozenset(
    {"_io", "posix", "nt", "_socket", "_thread", "_posixsubprocess", "select", "fcntl", "_sqlite3"}
)
_HARMLESS: Final = frozenset({"fspath", "get_ident", "allocate_lock", "RLock"})
_SIDE_EFFECTS: Final = frozenset(
    {"sleep", "select", "write", "truncate", "remove", "unlink", "rename", "replace", "mkdir", "rmdir", "link", "symlink",
     "chmod", "kill", "system", "fork", "fork_exec", "posix_spawn", "posix_spawnp", "CreateProcess", "start_new_thread",
     "start_joinable_thread", "getaddrinfo", "gethostbyname", "connect"}
)  # fmt: skip
_WARNINGS: Final = (warn_of_state.__code__, check_truth_test.__code__, TimerUnits.check.__code__)
_SHARED_RANDOM: Any = vars(random)["_inst"]  # the generator behind random.random() and its siblings


class _Forbidden(BaseException):
    """Aborts a handler before it makes a forbidden call."""


class CallWatch:
    """A profile hook that stops the first forbidden call of a C function inside its ``with`` block."""

    def __init__(self) -> None:
        self.caught: tuple[str, str] | None = None  # the rule and the message
        self._is_on_one_member = False
        self._before: Any = None
        self._entered_from: types.FrameType | None = None
        self._was_collecting = False

    def __enter__(self) -> None:
        self._before, self._was_collecting = sys.getprofile(), gc.isenabled()
        self._entered_from = sys._getframe(1)
        # The garbage collector runs unrelated finalizers and callbacks, which would be blamed on the handler.
        gc.disable()
        sys.setprofile(self._profile)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> bool:
        sys.setprofile(self._before if callable(self._before) else None)
        self._entered_from = None
        if self._was_collecting:
            gc.enable()
        return kind is _Forbidden

    @contextmanager
    def on_one_member(self) -> Iterator[None]:
        """Forbid only side effects in the block."""
        self._is_on_one_member = True
        try:
            yield
        finally:
            self._is_on_one_member = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        sys.setprofile(None)
        try:
            yield
        finally:
            sys.setprofile(self._profile)

    def _profile(self, frame: types.FrameType, event: str, called: Any) -> None:
        if event != "c_call" or self.caught is not None:
            return
        rule = ("io" if _has_side_effect(called) else None) if self._is_on_one_member else _rule_against(called)
        if rule is not None and not self._is_exempt(frame):
            function = getattr(called, "__qualname__", repr(called))
            text = _SIDE_EFFECT if self._is_on_one_member else _ON_EVERY_MEMBER
            self.caught = rule, text.format(function, _REMEDIES[rule])
            raise _Forbidden

    def _is_exempt(self, caller: types.FrameType) -> bool:
        """Return whether a forbidden call is allowed after all.

        There are four such cases:

        - The apply engine (``tauraft.server.state_machine``) reads a clock to time the handler.
        - An import inside the handler reads and writes files, possibly through hooks such as pytest's.
        - tauraft looks for a likely mistake of the handler, or logs a warning about one.
        - A handler that only one member runs uses a logger.
        """
        if caller.f_globals.get("__name__", "").startswith("tauraft.server.state_machine."):
            return True
        frame: types.FrameType | None = caller
        while frame is not None and frame is not self._entered_from:
            if frame.f_code.co_filename.startswith("<frozen importlib") or frame.f_code in _WARNINGS:
                return True
            if self._is_on_one_member and frame.f_globals.get("__name__") in ("logging", "warnings"):
                return True
            frame = frame.f_back
        return False


def _has_side_effect(called: Any) -> bool:
    name, owner = getattr(called, "__name__", ""), getattr(called, "__self__", None)
    if isinstance(owner, types.ModuleType):
        return name in _SIDE_EFFECTS and (owner.__name__ in _IO_MODULES or owner.__name__ in ("time", "_winapi"))
    if name in ("write", "writelines", "truncate") and isinstance(owner, io.IOBase):
        written = getattr(owner, "buffer", owner)
        file = getattr(written, "raw", written)
        return isinstance(file, io.FileIO) and not any(_writes_to(one, file) for one in (sys.stdout, sys.stderr))
    return issubclass(type(owner), _socket.socket)


def _writes_to(stream: TextIO, file: io.FileIO) -> bool:
    try:
        return stream.fileno() == file.fileno()
    except AttributeError, ValueError:  # the stream has no descriptor, or one of the two is closed
        return False


def _rule_against(called: Any) -> str | None:
    module, name = getattr(called, "__module__", None), getattr(called, "__name__", "")
    owner = getattr(called, "__self__", None)
    if module == "time" and name in _CLOCKS:
        return "clock"
    if name in ("now", "utcnow", "today") and getattr(owner, "__module__", "") == "datetime":
        return "clock"
    if name in ("urandom", "getrandom", "generate_time_safe", "uuid4") or owner is _SHARED_RANDOM:
        return "random"
    if called in (open, print, input) or (module in _IO_MODULES and name not in _HARMLESS):
        return "io"
    return None
