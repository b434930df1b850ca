"""The phases of one cluster object, from its start to its close, and its share of the engine.

Any thread may close the object at any moment, also while another starts it, and Ctrl-C may interrupt any line. The
methods therefore take no lock, and closing is idempotent. ``caller_core`` decides what runs between start and close.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import trio

from tauraft import errors
from tauraft.engine import engine, switch_interval
from tauraft.engine.bridge import SignalState, run_callback_in_thread
from tauraft.engine.bridge.calls import Reply
from tauraft.engine.engine import Engine
from tauraft.engine.refusals import Refusals

P = TypeVar("P", bound=Reply)

_NEW: Final = "new"
_STARTING: Final = "starting"
_RUNNING: Final = "running"
_CLOSED: Final = "closed"


class Lifecycle:
    """Tracks whether a cluster object is new, starting, running or closed. A closed one never starts again.

    ``user`` is the object that the engine closes when the process exits.
    """

    def __init__(self, user: object, switch_interval_s: float | None) -> None:
        self.switch_interval_s = switch_interval_s
        self.engine: Engine | None = None  # set by the start, and kept after the close
        # An engine to use instead of the process's shared one. The code that sets it must also stop it.
        self.own_engine: Engine | None = None
        self.failure: BaseException | None = None
        self.has_stopped = SignalState(None)  # set after a close, or after ``failure`` has stopped the object
        self.refusals = Refusals()
        self._user = user
        self._phase = _NEW
        self._is_released = False
        # Set by a close, which another thread may call at any point during the start.
        self._is_to_close = False
        # The starting thread has acquired the engine, but the engine has not begun the start yet.
        self._is_start_due = False
        self._closing: trio.Event | None = None  # exists once the engine has begun the start
        self._waiting: list[Reply] = []  # the callers that wait for the start or the close to finish

    # ---- in any thread ----

    @property
    def has_begun(self) -> bool:
        return self._phase != _NEW

    @property
    def is_open(self) -> bool:
        return self._phase in (_STARTING, _RUNNING)

    @property
    def is_running(self) -> bool:
        return self._phase == _RUNNING

    @property
    def has_ended(self) -> bool:
        return self._phase == _CLOSED

    @property
    def may_follow(self) -> bool:
        """Whether the cluster object can be restarted, which is the case after it was started and then closed."""
        return self._phase == _CLOSED and self.engine is not None

    @property
    def is_forked(self) -> bool:
        """True in a child process that was forked after the start."""
        return self.engine is not None and self.engine.is_poisoned

    @property
    def is_hung(self) -> bool:
        return self.engine is not None and self.engine.is_hung

    def must_be_own(self) -> None:
        """Raise ``ForkedProcess`` if this is a child process that was forked after the start."""
        if self.engine is not None and self.engine.is_poisoned:
            try:
                self.engine.must_be_usable()
            except errors.Shutdown as error:
                self.refusals.counted(error)
                raise

    def must_be_open(self) -> Engine:
        """Return the engine. Raise ``Shutdown`` or a subclass if the object cannot be used."""
        try:
            if self._phase == _CLOSED:
                if self.failure is not None:
                    raise errors.Shutdown(
                        f"this Cluster or Client has stopped: {self.failure}; nothing was sent"
                    ) from self.failure
                raise errors.AlreadyClosed(
                    "this object was closed, so nothing was sent; call start() again, or create a new object"
                )
            if self._phase == _NEW or self.engine is None:
                raise errors.Shutdown("this object is not started yet: use `with`, or call start(); nothing was sent")
            self.engine.must_be_usable()
        except errors.Shutdown as error:
            self.refusals.counted(error)
            raise
        return self.engine

    def post_if_open(self, call: Callable[[Any], object], argument: Any) -> None:
        """Schedule ``call(argument)`` in the engine. Do nothing if there is no usable engine. This never raises."""
        if self.engine is not None and not self.engine.is_poisoned:
            self.engine.post(call, argument)

    # ---- in the thread or task that starts or closes the object ----

    def acquire_engine(self) -> Engine:
        """Take the first step of the start. ``begin_start`` or ``cancel_start`` must follow."""
        if self._phase == _CLOSED:
            raise errors.AlreadyClosed("this object was closed before it started; make a new one")
        if self._phase != _NEW:
            raise errors.Shutdown("this object was started already; start it only once in each process")
        self._phase, self._is_start_due = _STARTING, True
        self.engine = engine.acquire(self._user) if self.own_engine is None else self.own_engine
        self.engine.users.add(self._user)
        if self.switch_interval_s is not None:
            switch_interval.lower(self._user, self.switch_interval_s)
        self.has_stopped = SignalState(self.engine.completions)
        return self.engine

    def tell(self, kind: type[P], call: Callable[[Reply], object]) -> P:
        """Send a start or close request to the engine, and return the reply to wait for.

        The engine is woken at once, and not at the end of the current iteration of the caller's event loop, because
        that loop may stop first.
        """
        assert self.engine is not None
        reply = kind(self.engine, None, self.stop_serving)
        self.engine.post(call, reply)
        return reply

    def cancel_start(self) -> None:
        self._is_start_due = False
        self.release_engine()

    def prepare_close(self) -> bool:
        """Take the first step of the close. Return whether the caller must still ask the engine to close the object."""
        self._is_to_close = True
        if self._phase == _NEW:
            self._phase = _CLOSED
        if self._phase == _CLOSED or self.engine is None or self.engine.is_poisoned:
            self.release_engine()
            return False
        # Called from a finalizer, which the garbage collector happened to run on the engine's thread.
        if self.engine.is_engine_thread:
            run_callback_in_thread(lambda: engine.close_without_loop([self._user]))
            return False
        return True

    def release_engine(self) -> None:
        """Take the last step of the close."""
        self._phase = _CLOSED
        if self._is_start_due:
            return  # the thread that is starting this object releases the engine
        engine_ = self.engine
        if engine_ is not None and not engine_.is_poisoned and not self._is_released:
            self._is_released = True
            switch_interval.restore(self._user)
            if engine_ is not self.own_engine:
                engine.release(self._user, engine_)

    # ---- in the engine's loop ----

    @property
    def is_serving(self) -> bool:
        """Whether the engine has begun the start, and has not been asked to stop serving."""
        return self._closing is not None and not self._closing.is_set()

    def begin_start(self, reply: Reply) -> bool:
        """Let ``reply`` wait for the start. If a close came first, complete it at once, and return False."""
        self._is_start_due = False
        if self._is_to_close:
            self._phase = _CLOSED
            reply.complete(None, None)
            return False
        self._waiting.append(reply)
        self._closing = trio.Event()
        return True

    def opened(self) -> None:
        self._phase = _RUNNING
        self._wake_waiting(None)

    def begin_close(self, reply: Reply) -> bool:
        """Let ``reply`` wait for the close. If nothing runs, complete it at once, and return False."""
        if self._closing is None or self._phase == _CLOSED:
            reply.complete(None, None)
            return False
        self._waiting.append(reply)
        return True

    def stop_serving(self, _: object = None) -> None:
        if self._closing is not None:
            self._closing.set()

    async def until_closing(self) -> None:
        """Wait for ``stop_serving``."""
        assert self._closing is not None
        await self._closing.wait()

    def stopped(self, error: BaseException | None) -> None:
        """Mark the object as closed, and wake the callers that are waiting in its ``start()`` or ``close()``."""
        self._phase = _CLOSED
        self.failure = error
        self._wake_waiting(error)
        self.has_stopped.set()

    def _wake_waiting(self, error: BaseException | None) -> None:
        waiting, self._waiting = self._waiting, []
        for reply in waiting:
            reply.complete(None, error)
