"""Imports the modules that a node leaves out of its start, while the application is already running.

By then, the application may fork or exit at any moment, and both wait for a running import. A child that inherited a
half-imported module would wait forever for that module's lock. An exit would end the importing thread, which aborts the
process if that thread is initializing an extension module.
"""

from __future__ import annotations

import atexit
import sys
import threading
from concurrent.futures import Future
from contextvars import Context
from importlib import import_module
from types import ModuleType
from typing import Final

from tauraft import _is_partial
from tauraft.util import forks, system
from tauraft.util.debuggers import hide_from_debuggers

TIMEOUT_S: Final = 30.0


class _Imports:
    """Keeps imports from overlapping with a fork or the exit. Imports do not wait for each other."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._changed = threading.Condition()
        self._running = self._forking = 0
        self._is_exiting = False

    def run(self, name: str, result: Future[ModuleType], is_needed: bool) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._forking, TIMEOUT_S / 2)
            if self._is_exiting and not is_needed:
                result.cancel()
                return
            self._running += 1
        try:
            result.set_result(Context().run(import_module, name))
        except BaseException as error:
            result.set_exception(error)
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()

    def begin_fork(self) -> None:
        with self._changed:
            self._forking += 1
            try:
                self._wait_for_imports()
            except BaseException:  # from a signal handler; Python only prints it, and forks nevertheless
                self._wait_for_imports()
                raise

    def _wait_for_imports(self) -> None:
        self._changed.wait_for(lambda: not self._running, TIMEOUT_S / 2)

    def begin_exit(self) -> None:
        forks.notice()
        with self._changed:
            self._is_exiting = True
            self._wait_for_imports()

    def end_fork(self) -> None:
        with self._changed:
            self._forking = max(0, self._forking - 1)  # this module may have been imported during the fork
            self._changed.notify_all()


_imports: Final = _Imports()
system.around_fork(_imports.begin_fork, _imports.end_fork)
forks.in_child(_imports.reset)
atexit.register(_imports.begin_exit)


def import_ahead(name: str) -> None:
    """Import a module that nothing needs yet, in the calling thread, unless the process is exiting."""
    result: Future[ModuleType] = Future()
    _imports.run(name, result, False)
    if not result.cancelled():
        result.result()


def import_late(name: str) -> ModuleType:
    """Import a module, independently of the caller's stack depth and context variables.

    Raises ``TimeoutError`` rather than waiting forever for a thread that is importing the same module. That thread may
    be waiting for the caller, if a signal handler has interrupted its import to use the cluster.
    """
    if name in sys.modules and not _is_partial(name):
        return import_module(name)  # on a busy machine, waiting for a thread would stall the caller
    result: Future[ModuleType] = Future()
    thread = threading.Thread(target=_imports.run, args=(name, result, True), name="tauraft-import", daemon=True)
    try:
        hide_from_debuggers(thread).start()
    except RuntimeError:  # the process is at its limit of threads, or is exiting
        _imports.run(name, result, True)
    else:
        # Count short waits, so that the time during which the whole process is suspended does not count.
        for _ in range(100):
            thread.join(TIMEOUT_S / 100)
    if not result.done():
        raise TimeoutError(f"importing {name} took more than {TIMEOUT_S:g} s")
    return result.result()
