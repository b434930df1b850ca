"""Logs an error when a plugin's handler hangs, and interrupts it if the leader is preparing an entry (SAFETY 119).

Such a handler blocks the engine's thread, so the node can no longer report anything itself. A separate thread therefore
checks once a second which handler is running. That thread cannot run while a handler holds the GIL inside one long C
call.
"""

from __future__ import annotations

import threading  # noqa: TID251 - this must keep running while the engine's thread is blocked
import time  # noqa: TID251 - likewise
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from tauraft.server.state_machine import Handler, HandlerMonitor
from tauraft.util.logs import get_logger
from tauraft.util.stacks import stack_of_thread

CHECK_EVERY_S: Final = 1.0
FIRST_REPORT_CHECKS: Final = 5
REPEAT_REPORT_CHECKS: Final = 60
STACK_FRAMES: Final = 8
INTERRUPT_TRIES: Final = 100  # in each check, because a loop may spend most of its time in tauraft's code
_log = get_logger("tauraft.plugins")


class Watchdog:
    """Watches for plugin handlers that hang in the thread which created this object.

    The function ``monitors`` is called from the watchdog's own thread. So is ``on_check``, which learns after each
    check whether a handler hangs.
    """

    def __init__(
        self, monitors: Callable[[], Iterable[HandlerMonitor]], on_check: Callable[[bool], object] = bool
    ) -> None:
        self._monitors, self._on_check = monitors, on_check
        self._watched_thread = threading.get_ident()
        self._last: Handler | None = None
        self._checks = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Call ``check`` regularly until the block exits."""
        stop = threading.Event()

        def watch() -> None:
            while not stop.wait(CHECK_EVERY_S):
                self.check()
            self._on_check(False)

        with suppress(RuntimeError):  # no thread can be started; the node also works without a watchdog
            threading.Thread(target=watch, name="tauraft-watchdog", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def check(self) -> None:
        """Log the running handler, with its stack, if the same call has been running for several checks."""
        running = ((monitor, handler) for monitor in self._monitors() if (handler := _call_of(monitor)))
        monitor, handler = next(running, (None, None))
        self._checks = self._checks + 1 if handler is self._last else 0
        self._last = handler
        self._on_check(handler is not None and self._checks >= FIRST_REPORT_CHECKS)
        if monitor is None or handler is None:
            return
        guarding = monitor.guard
        thread = (guarding and guarding.thread) or self._watched_thread
        if self._checks % REPEAT_REPORT_CHECKS == FIRST_REPORT_CHECKS:
            self._report(monitor.namespace, handler, thread)
        # If the handler is in a helper thread, the engine's thread sees to it.
        if (
            guarding is not None
            and thread == self._watched_thread
            and guarding.is_too_long(self._checks * CHECK_EVERY_S)
        ):
            for _ in range(INTERRUPT_TRIES):
                if guarding.running is not handler or guarding.interrupt():
                    break
                time.sleep(0.001)

    def _report(self, namespace: str, handler: Handler, thread: int) -> None:
        calls = stack_of_thread(thread)[:STACK_FRAMES]
        lines = [traceback.FrameSummary(code.co_filename, line, code.co_name) for code, line, _ in reversed(calls)]
        _log.error(
            "%s: the handler %s/%s has not returned for %.0f s, and the node is blocked until it does. Its stack:\n%s",
            namespace,
            *handler,
            self._checks * CHECK_EVERY_S,
            "".join(traceback.format_list(lines)).rstrip() or "unknown",
        )


def _call_of(monitor: HandlerMonitor) -> Handler | None:
    """Return the running call. A guard knows the outermost one, which lasts while it makes other calls."""
    guarding = monitor.guard
    return (guarding and guarding.running) or monitor.running
