"""Tracks which of a plugin's handlers is running, and records the slow ones.

The ``Runner`` calls all code of a state machine through ``HandlerMonitor.call``. The measured times go only to the log,
the metrics and ``tauraft doctor``. While the leader prepares an entry, they also tell the
``HandlerGuard`` which handlers to doubt.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from tauraft.limits import SECOND_NS
from tauraft.server.state_machine.handlers.guard import SLOW_NS, Handler, HandlerGuard
from tauraft.util import gc_time
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

R = TypeVar("R")

LOG_EVERY_NS: Final = 60 * SECOND_NS  # the minimum time between two warnings about the same handler
RECENT_NS: Final = 3_600 * SECOND_NS
_HANDLER: Final = "tauraft_handler"
_log = get_logger("tauraft.plugins")
_REMEDIES: Final = {
    "upgrade": "Convert rows with a @migrates method instead",
    "migrates": "Do less work for each row, or check whether the machine is overloaded",
}


class HandlerObserver(Protocol):
    """An object that is notified before and after each handler call, in the thread that runs the handler."""

    def entering(self, handler: Handler) -> None:
        """Note that ``handler`` is about to run.

        If this method raises, the handler is skipped, and the exception is treated as the handler's own.
        """

    def left(self, outer: Handler | None) -> None:
        """Note that a handler has finished. If the call was nested, ``outer`` is the handler that now continues."""


@dataclass(slots=True)
class SlowCalls:
    """The slow calls of one handler since this process started. The times are those of the monitor's clock."""

    count: int = 0
    longest_ns: int = 0
    last_at_ns: int = 0
    logged_at_ns: int | None = None


class HandlerMonitor:
    """Tracks which plugin handler a state machine is running, and records the calls that are slow.

    Calls are timed only if ``clock_ns`` is passed.
    """

    def __init__(self, namespace: str = "", clock_ns: Callable[[], int] = int) -> None:
        self.namespace = namespace
        self.running: Handler | None = None  # a new tuple for each call; other threads may read it
        self.is_in_plain_entry = False  # no third-party code may run meanwhile (SAFETY 114)
        self.observer: HandlerObserver | None = None
        self.guard: HandlerGuard | None = None  # set while the leader prepares an entry
        self.slow: dict[Handler, SlowCalls] = {}
        self._clock_ns = clock_ns
        self._blamed_ns = 0  # the total time that has been attributed to slow or untimed calls

    def call(self, plugin: str, name: str, run: Callable[..., R], *arguments: Any) -> R:
        """Call ``run(*arguments)`` as the handler ``name`` of ``plugin``, and return its result."""
        if self.is_in_plain_entry and not is_bundled(plugin):
            raise RuntimeError(f"a plain log entry must not call {plugin}/{name}; this is a bug in tauraft")
        outer, observer = self.running, self.observer
        self.running = handler = (plugin, name)
        # Exclude the time of slow nested calls, so that it does not count again for the command that made them.
        began_ns = self._clock_ns() - self._blamed_ns
        collected_ns = gc_time.total_ns[0]
        try:
            if observer is not None:
                observer.entering(handler)
            guard = self.guard
            if guard is not None and not is_bundled(plugin):
                return (guard.call if guard.running is None else guard.call_nested)(handler, run, arguments)
            return run(*arguments)
        except MemoryError as error:
            blame(error, handler)
            raise
        finally:
            self.running = outer
            if observer is not None:
                observer.left(outer)
            taken_ns = self._clock_ns() - self._blamed_ns - began_ns
            if taken_ns - (gc_time.total_ns[0] - collected_ns) > SLOW_NS:
                self._record(handler, taken_ns)

    def untimed(self, run: Callable[..., R], *arguments: Any) -> R:
        """Call ``run(*arguments)``, and do not count its time for the running handlers."""
        began_ns = self._clock_ns()
        try:
            return run(*arguments)
        finally:
            self._blamed_ns += self._clock_ns() - began_ns

    def recently_slow(self) -> dict[Handler, SlowCalls]:
        """Return the handlers that were slow within the last hour."""
        since_ns = self._clock_ns() - RECENT_NS
        return {handler: calls for handler, calls in self.slow.items() if calls.last_at_ns > since_ns}

    def _record(self, handler: Handler, taken_ns: int) -> None:
        self._blamed_ns += taken_ns
        if self.guard is not None and (self.guard.running is not None or not is_bundled(handler[0])):
            self.guard.doubt_last()
        calls = self.slow.setdefault(handler, SlowCalls())
        calls.count += 1
        calls.longest_ns = max(calls.longest_ns, taken_ns)
        calls.last_at_ns = now_ns = self._clock_ns()
        if calls.logged_at_ns is None or now_ns - calls.logged_at_ns >= LOG_EVERY_NS:
            calls.logged_at_ns = now_ns
            _log.warning(
                "%s: the handler %s/%s took %.2f s. The node serves no request while a handler runs, so a slow one "
                "delays other callers, and can cost them their locks. %s.",
                self.namespace,
                *handler,
                taken_ns / SECOND_NS,
                _REMEDIES.get(handler[1], "Split its work into smaller commands"),
            )


def blame(error: MemoryError, handler: Handler) -> None:
    """Record that ``handler`` raised ``error``, unless a nested handler has already been recorded for it."""
    vars(error).setdefault(_HANDLER, handler)


def handler_that_raised(error: MemoryError) -> Handler | None:
    """Return the innermost handler that raised this ``MemoryError``, or None if the error came from other code."""
    handler: Handler | None = vars(error).get(_HANDLER)
    return handler
