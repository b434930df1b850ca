"""Implements ``signals=True``, which makes SIGTERM exit a cluster's ``with`` block gracefully.

By default, SIGTERM ends Python without running any cleanup, so the process's locks stay held until its session expires.
A guard installs a signal handler for the duration of the block. ``AsyncSigtermGuard`` cancels the block from its own
event loop. ``SigtermGuard``, the sync version, raises ``SystemExit`` in the main thread, in the same way as Ctrl-C
raises ``KeyboardInterrupt``.

If leaving the block would abort a claimed queue item, the guard first waits up to ``shutdown_timeout`` until its worker
asks for the next one (SAFETY 103). The close that follows waits for all other work.

A second SIGTERM goes to the previous handler, which usually ends the process at once, unless it comes within a second.
"""

from __future__ import annotations

import _thread
import os
import signal
import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from tauraft import errors
from tauraft.engine.background import AsyncTasks, asyncio_loop_here
from tauraft.engine.block_scope import BlockScope
from tauraft.engine.bridge.calls import mailbox_here
from tauraft.engine.bridge.scopes import thread_number
from tauraft.facade.drain import DRAIN_POLL_S, Drain
from tauraft.util.system import SAME_SIGTERM_S
from tauraft.util.waits import CHECK_SIGNALS_S

if TYPE_CHECKING:
    from tauraft.facade.caller_core import CallerCore

# Called when a guard begins to wait for claims, and when it makes the block exit. It gets the application's new phase.
OnStop: TypeAlias = Callable[[Literal["draining", "shutdown"]], None]


def is_sigterm_unhandled() -> bool:
    """Return whether SIGTERM would end the process without cleanup, and this thread could install a handler."""
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return False
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # changes nothing, but only the main thread may call it
    except ValueError:
        return False
    return True


class _Handler:
    def __init__(self, on_stop: OnStop) -> None:
        self.has_come = False
        self._came_s, self._came_in_pid = 0.0, 0
        self._on_stop = on_stop
        self.caller: CallerCore | None = None  # set once the cluster object has started
        self._drain: Drain | None = None
        try:
            self._before = signal.signal(signal.SIGTERM, self._handle)
        except ValueError:
            raise errors.InvalidOption(
                "signals=True works only in the main thread, where Python handles signals; nothing was started",
                option="signals",
            ) from None

    def _handle(self, number: int, frame: FrameType | None) -> None:
        raise NotImplementedError

    def _note_signal(self) -> None:
        self._came_s, self._came_in_pid, self.has_come = time.monotonic(), os.getpid(), True

    def _is_duplicate(self) -> bool:
        return self._came_in_pid == os.getpid() and time.monotonic() - self._came_s < SAME_SIGTERM_S

    def _begin_drain(self, only: int | None = None) -> None:
        if self.caller is not None and not self.caller.is_forked:
            engine = self.caller.lifecycle.engine
            assert engine is not None
            # The signal is meant for all queue workers of the process, whichever cluster object they use.
            work = [user.work for user in engine.users.copy()]
            self._drain = Drain(work, self.caller.shutdown_timeout, time.monotonic, only)

    def _restore_unless_needed(self) -> None:
        """Restore the previous handler, unless this one is still installed and a duplicate SIGTERM may follow."""
        if not self.has_come or signal.getsignal(signal.SIGTERM) != self._handle:
            self._restore()

    def closed(self) -> None:
        """Restore the previous handler, if this one has stayed to protect the close from a duplicate SIGTERM."""
        if signal.getsignal(signal.SIGTERM) == self._handle:
            self._restore()

    def _pass_on(self) -> None:
        self._restore()
        signal.raise_signal(signal.SIGTERM)

    def _restore(self) -> None:
        # None means that the previous handler was not installed from Python and cannot be restored, so use the default.
        signal.signal(signal.SIGTERM, signal.SIG_DFL if self._before is None else self._before)


class AsyncSigtermGuard(_Handler):
    """Cancels an async block on SIGTERM. Create it where the block begins, and call ``ended`` where it ends."""

    def __init__(self, on_stop: OnStop) -> None:
        self._tasks = AsyncTasks()
        self._leave_soon: Callable[[], object] = mailbox_here().caller_of(lambda: self._tasks.start(self._leave))
        super().__init__(on_stop)
        self._scope = BlockScope()
        self._timer: Any = None
        if (loop := asyncio_loop_here()) is not None:
            self._keep_waking(loop)

    def _keep_waking(self, loop: Any) -> None:
        """Wake an asyncio loop regularly, because Python runs a signal handler only while the main thread runs.

        A signal does not interrupt the loop's wait if it arrives just before, or in another thread. trio avoids this with
        the process's only wakeup descriptor, but under asyncio that belongs to the application.
        """
        self._timer = loop.call_later(CHECK_SIGNALS_S, self._keep_waking, loop)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if not self.has_come:
            self._note_signal()
            self._begin_drain()
            self._leave_soon()
        elif not self._is_duplicate():
            self._pass_on()

    async def _leave(self) -> None:
        if self._drain is None:
            self._scope.cancel()
            return
        self._on_stop("draining")
        while self._drain.busy_workers():
            await self._tasks.pause(DRAIN_POLL_S)
        self._on_stop("shutdown")
        self._scope.cancel()
        self._drain.end()

    def ended(self, error: BaseException | None) -> bool:
        """Stop guarding the cluster's ``with`` block. Call this when it exits, and ``closed`` after the close.

        Return True if SIGTERM ended the block, in which case the program should exit too.
        """
        self._restore_unless_needed()
        self._tasks.stop()
        if self._drain is not None:
            self._drain.end()
        if self._timer is not None:
            self._timer.cancel()
        swallowed = self._scope.end(error)
        return self.has_come and (error is None or swallowed)


class SigtermGuard(_Handler):
    """Exits a ``with`` block on SIGTERM by raising ``SystemExit`` in the main thread.

    If that thread has a claim, the handler returns. Another thread then repeats the signal when it is time to leave,
    because nothing else interrupts whatever the main thread does by then. Other threads go on taking items until the
    block exits, because the main thread may depend on them, and the close waits for them.
    """

    def __init__(self, on_stop: OnStop) -> None:
        self._is_due = self._has_left = False
        self._repeating = _thread.allocate_lock()  # held while the other thread may send a signal
        self._scope, self._thread = thread_number(), _thread.get_ident()
        super().__init__(on_stop)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if not self.has_come:
            self._note_signal()
            must_leave = not self._has_left and not self._postpone()
        elif self._is_due and not self._has_left:
            must_leave = True
        elif self._is_duplicate():
            return
        else:
            must_leave = not self._has_left
            self._finish()
            self._pass_on()
        if must_leave:
            self._finish()
            raise SystemExit(0)

    def _postpone(self) -> bool:
        """Begin to wait for the item of the main thread. Return False if the block has to be left at once."""
        self._begin_drain(only=self._scope)
        if self._drain is None or self._scope not in self._drain.busy_workers():
            return False
        self._on_stop("draining")
        try:
            _thread.start_new_thread(self._repeat_signal, (self._drain,))  # ``threading`` takes locks
        except RuntimeError:
            return False
        return True

    def _repeat_signal(self, drain: Drain) -> None:
        with self._repeating:
            while not self._has_left:  # a signal that arrives just before a blocking call does not interrupt it
                if self._scope not in drain.busy_workers():
                    self._note_signal()  # a repeat that arrives after the exit counts as a duplicate
                    self._is_due = True
                    if sys.platform == "win32":
                        _thread.interrupt_main(signal.SIGTERM)
                    else:
                        signal.pthread_kill(self._thread, signal.SIGTERM)
                time.sleep(DRAIN_POLL_S)

    def _finish(self) -> None:
        if self._has_left:
            return
        self._has_left = True
        if self._drain is not None and self.caller is not None and not self.caller.is_forked:
            with self._repeating:  # a repeated signal must not reach the previous handler
                self._drain.end()
            self._on_stop("shutdown")
        self._restore_unless_needed()

    def ended(self, error: BaseException | None) -> bool:
        """Stop guarding the block. Return True if it has ended by itself after a SIGTERM."""
        if self._has_left:
            return False  # ``SystemExit`` has been raised
        self._finish()
        return self.has_come and error is None
