"""Ties the life of an ASGI server's process to the cluster object of its lifespan.

ASGI gives a lifespan no way to stop its server, which would go on accepting requests that can only fail. The process
therefore sends itself SIGTERM, so that its supervisor can restart it.

Hypercorn's workers have no handler for SIGTERM, but their parent sends it to all of them as soon as one has exited. In such
a worker, the lifespan postpones the signal, so that the shutdown which has already begun can finish.

A Hypercorn worker that has lost its cluster exits with status 0, because Hypercorn replaces only such a worker. After any
other status, it stops all workers and reports success, so that many supervisors would leave the server down.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from tauraft.engine.background import AsyncTasks
from tauraft.engine.bridge.calls import mailbox_here
from tauraft.facade.sigterm import is_sigterm_unhandled
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.facade.lifecycle import Lifecycle

_log: Final = get_logger("tauraft")

# By default, Hypercorn waits this long for a lifespan's shutdown.
HYPERCORN_SHUTDOWN_S: Final = 60.0


class ServerProcess:
    """The process in which a lifespan runs. Create it when the lifespan begins, and call ``lifespan_ended`` at its end."""

    def __init__(self, namespace: str, shutdown_timeout_s: float) -> None:
        self._namespace = namespace
        self._pid = os.getpid()
        self._postponement_s = max(shutdown_timeout_s, HYPERCORN_SHUTDOWN_S)
        self._tasks = AsyncTasks()
        self._terminate_later = mailbox_here().caller_of(lambda: self._tasks.start(self._wait_and_terminate))
        self._is_hypercorn_worker = _is_hypercorn_worker() and is_sigterm_unhandled()
        # A test client or a test fixture also runs a lifespan, but in another thread or without a handler for SIGTERM.
        self._server_handler = signal.getsignal(signal.SIGTERM) if _is_main_thread() else None
        self._is_stopping = False
        if self._is_hypercorn_worker:
            signal.signal(signal.SIGTERM, self._postpone)

    @contextmanager
    def stopping_with(self, lifecycle: Lifecycle) -> Iterator[None]:
        """Stop the server if an error stops the cluster object during the block. A deliberate close does not count."""

        def stop_if_failed() -> None:
            if lifecycle.failure is not None:
                self.stop(f"the cluster object has stopped ({lifecycle.failure})")

        hook = mailbox_here().caller_of(stop_if_failed)
        lifecycle.has_stopped.add_hook(hook)
        try:
            yield
        finally:
            lifecycle.has_stopped.remove_hook(hook)

    def stop(self, cause: str) -> None:
        """Make the server exit, if a server runs the lifespan."""
        has_handler = callable(self._server_handler) and signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        if self._is_stopping or not (has_handler or self._is_hypercorn_worker):
            return
        self._is_stopping = True
        _log.error("%s: stopping this server so that it can be restarted, because %s", self._namespace, cause)
        if self._is_hypercorn_worker:
            os._exit(0)
        else:
            signal.raise_signal(signal.SIGTERM)

    def lifespan_ended(self) -> None:
        self._tasks.stop()
        if signal.getsignal(signal.SIGTERM) == self._postpone and _is_main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _postpone(self, number: int, frame: object) -> None:
        parent = sys.modules["multiprocessing"].parent_process()
        if os.getpid() == self._pid and parent.is_alive():
            self._terminate_later()
        else:  # this is a forked child, or no parent is left to begin the shutdown
            _terminate()

    async def _wait_and_terminate(self) -> None:
        await self._tasks.pause(self._postponement_s)
        _terminate()


def _terminate() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)


def _is_hypercorn_worker() -> bool:
    is_imported = "hypercorn.asyncio.run" in sys.modules or "hypercorn.trio.run" in sys.modules
    return is_imported and sys.modules["multiprocessing"].parent_process() is not None


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
