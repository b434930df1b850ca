"""Confines a slow, hanging or crashing third-party handler to its plugin, while a leader prepares an entry (SAFETY 119).

Only the leader runs such a handler, so the outcome may depend on its clock and its memory.

A handler that may be slow runs in a helper thread, while the engine's thread sends heartbeats. That costs as much as a
whole command, so a handler that has run quickly is afterwards called directly, until there is a reason to doubt it.
``interrupts`` stops a handler that exceeds ``LIMIT_S``, and ``Deaths`` remembers one that has ended the process.
"""

from __future__ import annotations

import math
import threading  # noqa: TID251 - only to tell which thread must be interrupted
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from tauraft.limits import SECOND_NS
from tauraft.server.state_machine.handlers import interrupts
from tauraft.server.state_machine.handlers.interrupts import HandlerTimeout, OutOfMemory
from tauraft.util.helper_threads import HelperThread

R = TypeVar("R")
# Identifies a handler: (plugin name, tag of a command or query). Other handlers use a name such as "session_ended" as
# the tag.
Handler: TypeAlias = tuple[str, str]

SLOW_NS: Final = SECOND_NS // 4  # well below an election timeout
LIMIT_S: Final = 25.0  # a handler is interrupted after this long, before the heartbeats for a long entry end
GRACE_S: Final = 2.0  # and is abandoned if it has not ended this much later
WAIT_S: Final = 0.02
MAX_COUNTED_S: Final = 1.0  # of one wait, so that a pause of the whole process does not use up a handler's time
SLOW_DOUBT_NS: Final = 600 * SECOND_NS  # how long a handler runs in a helper thread after a slow call
# The same for all handlers after a leader fell silent. That leader's own callers retry only when its handler has ended.
SILENCE_DOUBT_NS: Final = 40 * SECOND_NS
OVERRUNS_APART_NS: Final = 3_600 * SECOND_NS  # a plugin that exceeds the limit twice within this time is suspended


class Deaths(Protocol):
    """Remembers across restarts in which handler the process died. ``payload`` is the encoded command or timer."""

    def entering(self, handler: Handler, payload: bytes) -> bool:
        """Note that a call begins. Return False instead if it has repeatedly ended the process, and must not run."""

    def left(self) -> None:
        """Note that the process has survived the call."""

    def died(self, handler: Handler, payload: bytes) -> None:
        """Note that the replica stops because of this handler."""


class HandlerGuard:
    """Calls the third-party handlers of one leader. The watchdog's thread may call ``interrupt``."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self.show_life: Callable[[], object] = lambda: None  # sends heartbeats
        self.deaths: Deaths | None = None
        self.payload = b""  # the command or timer that is being run
        self.thread = 0  # the identifier of the thread that runs a handler, or 0
        self.running: Handler | None = None  # the outermost call; a new tuple for each one
        # The plugins that must be suspended, with the reasons. An entry that was prepared meanwhile must be discarded.
        self.faulty: dict[str, str] = {}
        self._clock_ns = clock_ns
        self._last: Handler = ("", "")
        self._quick: set[Handler] = set()
        self._doubted_until_ns: dict[Handler, int] = {}
        self._all_doubted_until_ns = 0
        self._nested: list[tuple[Handler, int]] = []  # the calls within ``running``, and when each began
        self._overrun: Handler | None = None  # the handler that is to blame, if ``running`` was interrupted
        self._overran_ns: dict[str, int] = {}

    def call(self, handler: Handler, run: Callable[..., R], arguments: tuple[Any, ...]) -> R:
        """Call ``run(*arguments)`` as a third-party handler. Calls that it makes in turn go to ``call_nested``."""
        deaths = self.deaths
        if deaths is not None and not deaths.entering(handler, self.payload):
            self.faulty[handler[0]] = f"the leader's process died twice in its handler {handler[1]}"
        if self.faulty:
            raise RuntimeError(f"{'/'.join(handler)} was not run, because a plugin is being suspended")
        self.running = self._last = handler
        try:
            if handler not in self._quick:
                return self._call_in_helper(handler, partial(run, *arguments))
            self.thread = threading.get_ident()
            return run(*arguments)
        except MemoryError as error:
            if interrupts.was_raised_in_handler(error):
                raise OutOfMemory("the handler raised MemoryError") from error
            raise
        finally:
            self.running, self.thread = None, 0
            self._nested.clear()  # an abandoned thread leaves its calls there
            if deaths is not None:
                deaths.left()
            if self._overrun is not None:
                self._note_overrun(self._overrun)

    def call_nested(self, handler: Handler, run: Callable[..., R], arguments: tuple[Any, ...]) -> R:
        """Call a third-party handler from within another, which is not to blame if this one hangs."""
        self._nested.append((handler, self._clock_ns()))
        try:
            return run(*arguments)
        finally:
            self._nested.pop()

    def doubt_all(self) -> None:
        """Expect any handler to be slow for a while, because the previous leader may have been deposed in one."""
        self._quick.clear()
        self._all_doubted_until_ns = self._clock_ns() + SILENCE_DOUBT_NS

    def doubt_last(self) -> None:
        """Expect the handler that was called last to be slow again."""
        self._quick.discard(self._last)
        self._doubted_until_ns[self._last] = self._clock_ns() + SLOW_DOUBT_NS

    @staticmethod
    def is_too_long(waited_s: float) -> bool:
        return waited_s >= LIMIT_S

    def interrupt(self) -> bool:
        """Try to stop the running handler, which has exceeded ``LIMIT_S``. Return whether it was told to stop."""
        hung_since_ns = self._clock_ns() - LIMIT_S * SECOND_NS / 2
        hung = [self.running, *(handler for handler, began_ns in self._nested.copy() if began_ns <= hung_since_ns)]
        if is_told := interrupts.interrupt(self.thread):
            self._overrun = hung[-1]
        return is_told

    def _call_in_helper(self, handler: Handler, run: Callable[[], R]) -> R:
        began_ns, helper = self._clock_ns(), HelperThread(run, "tauraft-handler")
        try:
            helper.start()
        except RuntimeError:  # the process may have no more threads
            self.thread = threading.get_ident()
            return run()
        self.thread = helper.ident or 0
        self._wait_for(helper)
        doubted_until_ns = max(self._all_doubted_until_ns, self._doubted_until_ns.get(handler, 0))
        if doubted_until_ns <= began_ns and self._clock_ns() - began_ns <= SLOW_NS:
            self._quick.add(handler)
        return helper.result()

    def _wait_for(self, helper: threading.Thread) -> None:
        """Send heartbeats until the helper ends. Raise ``HandlerTimeout`` if it had to be abandoned."""
        waited_s, told_s, looked_ns = 0.0, math.inf, self._clock_ns()
        helper.join(WAIT_S)
        while helper.is_alive():
            before_ns, looked_ns = looked_ns, self._clock_ns()
            waited_s += min(max((looked_ns - before_ns) / SECOND_NS, WAIT_S), MAX_COUNTED_S)
            if waited_s < LIMIT_S + 3 * GRACE_S:  # a leader that cannot stop its handler must be replaced
                self.show_life()
            if waited_s >= told_s + GRACE_S and interrupts.abandon(self.thread):
                raise HandlerTimeout
            if told_s == math.inf and self.is_too_long(waited_s) and self.interrupt():
                told_s = waited_s
            helper.join(WAIT_S)

    def _note_overrun(self, handler: Handler) -> None:
        plugin, now_ns = handler[0], self._clock_ns()
        self._overrun = None
        self.doubt_last()
        earlier_ns = self._overran_ns.pop(plugin, None)
        if earlier_ns is not None and now_ns - earlier_ns < OVERRUNS_APART_NS:
            self.faulty[plugin] = f"two of its calls did not return within {LIMIT_S:g} s, the last in {handler[1]}"
        else:
            self._overran_ns[plugin] = now_ns
