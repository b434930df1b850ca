"""Calls a user's function in a fresh interpreter that ``Supervisor`` has started.

The parent writes a request to a file without a name, because other users can read a command line. The child takes over
the parent's import path and arguments, sets up Django, and then calls the function as ``function_call`` does. It exits
normally, so that its threads can finish and its exit handlers can flush their buffers. SIGALRM ends it if they take too
long, which the supervisor reports.
"""

from __future__ import annotations

import atexit
import marshal
import os
import pickle
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import IO, Final, TypeAlias

from tauraft import errors
from tauraft.engine import engine
from tauraft.engine.bridge import SignalState
from tauraft.engine.processes import child_logs, function_call, guard, job_process
from tauraft.engine.running_blocks import RunningBlock

Load: TypeAlias = Callable[[], Callable[[SignalState], object]]

EXIT_S: Final = 5  # how long the child's threads and exit handlers may delay its exit
MAX_NAMES_CHARACTERS: Final = 200
_PROGRAM: Final = (
    "import marshal, sys; file = open(int(sys.argv[1]), 'rb'); sys.path[:] = marshal.load(file); "
    "from tauraft.engine.processes.spawned_call import main; main(file, *map(int, sys.argv[2:]))"
)
_FLAGS: Final = {"optimize": "-O", "dont_write_bytecode": "-B", "ignore_environment": "-E", "no_user_site": "-s"}


@dataclass(frozen=True, slots=True)
class _Request:
    load: Load
    stopped: errors.TauraftError
    library: str
    argv: list[str]
    log_levels: dict[str, int]
    django_settings: str | None  # None without Django, and "" if the settings have no module of their own


# ---- in the parent ----


def write_request(file: IO[bytes], load: Load, stopped: errors.TauraftError, library: str) -> int:
    """Write to ``file`` what ``main`` is to call, and return the descriptor from which to read that."""
    marshal.dump([str(entry) for entry in sys.path], file)
    pickle.dump(_Request(load, stopped, library, sys.argv, child_logs.levels(), _django_settings()), file)
    file.flush()
    os.lseek(file.fileno(), 0, os.SEEK_SET)
    return file.fileno()


def command(python: str, request: int, link: int, state: int) -> list[str]:
    """Return the child's command line, for the descriptors of its request, its socket and its ``RunState``."""
    flags = [flag for name, flag in _FLAGS.items() for _ in range(getattr(sys.flags, name))]
    flags.append("-P")  # Python imports modules before the program can replace ``sys.path``
    return [python, *flags, f"-Xutf8={sys.flags.utf8_mode}", "-c", _PROGRAM, str(request), str(link), str(state)]


def _django_settings() -> str | None:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    name = settings.SETTINGS_MODULE or os.environ.get("DJANGO_SETTINGS_MODULE", "")
    return "" if name in ("__main__", child_logs.MAIN) else name


# ---- in the child ----


def main(file: IO[bytes], link: int, state: int = -1) -> None:
    """Carry out the request in ``file``, and report to the socket ``link``. All signals must be blocked."""
    with file:
        request: _Request = pickle.load(file)
    for descriptor in {link, state} - {-1}:
        os.set_inheritable(descriptor, False)
    sys.argv[:] = request.argv
    forwarder = child_logs.Forwarder(partial(guard.report, link, "log"), request.log_levels)
    blocks: list[RunningBlock] = []

    def report(kind: str, value: object) -> None:
        with forwarder.lock or nullcontext():  # another thread's record must not land inside the report
            guard.report(link, kind, value)

    def call(flag: function_call.StopFlag) -> object:
        report("importing", True)
        try:
            function = _load(request, forwarder)
        except SystemExit as error:
            raise ImportError(f"an import called sys.exit({error.code!r}), so the function was not called") from error
        report("importing", False)
        if flag.is_due():
            raise request.stopped  # an import has swallowed the exception
        blocks.append(RunningBlock(_UntilStopped(flag), partial(copy, request.stopped)))
        return function(flag)

    watchdog = threading.Timer(EXIT_S, _cut_off, [report])
    watchdog.daemon = True
    atexit.register(_close, watchdog)  # this runs after the exit handlers that the application registers
    failure = function_call.call(call, request.stopped, request.library, guard.RunState(state))
    blocks.clear()
    job_process.has_returned = True
    report("result", failure)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(2 * EXIT_S)  # a thread that holds the GIL also stops the watchdog
    watchdog.start()


def _cut_off(report: Callable[[str, object], None]) -> None:
    """Name the threads for which Python is still waiting, release this process's holds, and end it."""
    names = [one.name for one in threading.enumerate() if not one.daemon and one is not threading.main_thread()]
    report("threads", ", ".join(names)[:MAX_NAMES_CHARACTERS])
    signal.alarm(0)  # a close has its own timeout
    try:
        engine.close_all()
    finally:
        signal.alarm(1)  # the close may have ended the threads, and then the exit handlers can still run


def _close(watchdog: threading.Timer) -> None:
    watchdog.cancel()
    signal.alarm(0)
    try:
        engine.close_all()
    finally:
        signal.alarm(EXIT_S)
    if (database := sys.modules.get("django.db")) is not None:
        with suppress(Exception):  # the settings may be missing or faulty
            for connection in database.connections.all(initialized_only=True):
                getattr(connection, "close_pool", lambda: None)()  # a pool's finalizer would wait for its threads


def _load(request: _Request, forwarder: child_logs.Forwarder) -> Callable[[SignalState], object]:
    """Import the function, and undo what the imports do to logging and to the handler of SIGTERM."""
    stop = signal.getsignal(signal.SIGTERM)
    job_process.is_importing = True
    forwarder.install()
    if request.django_settings:
        os.environ["DJANGO_SETTINGS_MODULE"] = request.django_settings
        import_module("django").setup()  # a module can import models only after this
        forwarder.install()
    function = request.load()
    if request.django_settings == "" and _django_settings() is not None:
        import_module("django").setup()
    forwarder.install()
    job_process.end_imports()
    signal.signal(signal.SIGTERM, stop)
    return function


@dataclass(frozen=True, slots=True)
class _UntilStopped:
    """Stands in for the run's hold, so that the function's calls to the cluster are refused once it must stop."""

    flag: function_call.StopFlag
    kind = "job"

    def binds(self, caller: object, change: object, *, is_orphan: bool) -> bool:
        return self.flag.is_due()
