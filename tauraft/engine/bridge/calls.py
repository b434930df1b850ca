"""Carries calls from a caller's thread or event loop to the engine thread, and results back.

A caller creates a ``Reply``, posts it to the engine, and waits for it. The engine completes the reply from its own
thread. The expensive part is waking the other side, which takes a system call and a GIL handover. Wakeups are therefore
batched: all posts from one iteration of an asyncio loop wake the engine once, and all completions from one engine turn
wake each caller's loop once.

When the caller has received the value, it posts ``taken``, so that the session can acknowledge the answer to the
cluster. This is not urgent, so it does not wake the engine.

If cancellation or Ctrl-C ends a wait early, the caller posts ``abandon`` instead. The engine then withdraws the waiting
command, or releases a lock that was granted in the meantime. For a command that does not wait, it just discards the
answer.

When task A cancels task B, ``abandon`` is posted at once, before B runs again. The engine therefore withdraws B's
command before it handles A's next call.
"""

from __future__ import annotations

import sys
import threading
from _thread import allocate_lock
from collections import deque
from collections.abc import Callable
from functools import cache, partial
from math import inf
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from tauraft.engine.background import asyncio_loop_here
from tauraft.engine.running_blocks import blocks_here, note_loss_seen
from tauraft.util import forks
from tauraft.util.helper_threads import is_helper_thread
from tauraft.util.waits import CHECK_SIGNALS_S, wait_in_steps

if TYPE_CHECKING:
    import asyncio

Call: TypeAlias = Callable[[Any], object]


class Post(Protocol):
    """A function that schedules ``call(argument)`` in the engine's loop. Calls run in the order of posting."""

    def __call__(self, call: Call, argument: Any, /) -> None: ...


class Mailbox(Protocol):
    """Collects the completed waiters of one caller's event loop, so that the loop is woken once for all of them."""

    is_dirty: bool
    has_woken_one: bool  # the last wakeup resumed exactly one task, and nothing was posted since
    promised_to: object | None  # the engine that this loop will wake at the end of its turn
    waiters: deque[Waiter]

    def soon(self, call: Callable[[], object]) -> None:
        """Run ``call`` at the end of the current iteration of the caller's loop. Called from that loop."""

    def wake(self) -> None:
        """Wake the caller's event loop, or drop its waiters if the loop has ended. Called once per batch of results."""

    def new_handle(self) -> Any: ...


class Waiter:
    """One caller's wait for an event in the engine. Only the caller that created the waiter may await it."""

    __slots__ = ("handle", "is_done", "mailbox")

    def __init__(self, mailbox: Mailbox | None) -> None:
        self.mailbox = mailbox
        self.is_done = False
        if mailbox is None:
            if getattr(_here, "is_engine", False) or is_helper_thread():
                raise RuntimeError(
                    "cannot wait for the cluster on tauraft's engine thread, because that would deadlock. A state "
                    "machine's handler must use `context.read` or `context.run` instead of a cluster object, and "
                    "a finalizer (`__del__` or a weakref callback) must leave cluster calls to another thread"
                )
            self.handle: Any = allocate_lock()
            self.handle.acquire()
        else:
            self.handle = mailbox.new_handle()

    def dropped(self) -> None:
        """Clean up after the caller's event loop has ended, which means that the result will never be collected."""

    async def wait(self) -> None:
        """Wait until the engine completes this waiter. Call this in the event loop that owns the waiter's mailbox."""
        await self.mailbox.park(self)  # type: ignore[union-attr]

    def wait_blocking(self, timeout: float | None = None) -> bool:
        return wait_in_steps(partial(self.handle.acquire, True), timeout)


@cache
def _future_class() -> type[Any]:
    """Return an asyncio future class that calls ``on_cancel`` from inside ``cancel``.

    A done callback would be too late, because it runs only in a later iteration of the loop.
    """
    import asyncio

    class ReportingFuture(asyncio.Future[None]):
        on_cancel: Callable[[], object] | None = None

        def cancel(self, msg: Any = None) -> bool:
            is_cancelled = super().cancel(msg)
            if is_cancelled and self.on_cancel is not None:
                self.on_cancel()
            return is_cancelled

    return ReportingFuture


class AsyncioMailbox:
    __slots__ = ("_is_called", "has_woken_one", "is_dirty", "loop", "promised_to", "waiters")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.is_dirty = self.has_woken_one = False
        self.promised_to: object | None = None
        self.waiters: deque[Waiter] = deque()
        self._is_called = False

    def is_running(self) -> bool:
        return self.loop.is_running()

    def new_handle(self) -> Any:
        return _future_class()(loop=self.loop)

    def wake(self) -> None:
        self.is_dirty = False
        if self._is_called:
            return
        self._is_called = True
        try:
            self.loop.call_soon_threadsafe(self._drain)
        except RuntimeError:  # the loop is closed
            _drop_all(self.waiters)

    def _drain(self) -> None:
        self._is_called = False
        waiters = self.waiters
        self.has_woken_one = len(waiters) == 1
        for _ in range(len(waiters)):
            future = waiters.popleft().handle
            if not future.done():
                future.set_result(None)

    async def park(self, waiter: Waiter, on_cancel: Callable[[], object] | None = None) -> None:
        future = waiter.handle
        future.on_cancel = on_cancel
        try:
            await future
        finally:
            future.on_cancel = None  # break the reference cycle between the future and the waiter

    async def park_for(self, waiter: Waiter, timeout: float | None) -> None:
        # Avoid ``asyncio.wait``, which needs two more loop iterations. The caller's next request would then be too late
        # to be batched with the requests of other tasks.
        future = waiter.handle
        timer = None if timeout is None else self.loop.call_later(timeout, _end_wait, future)
        try:
            await future
        finally:
            if timer is not None:
                timer.cancel()
            if not waiter.is_done:
                waiter.handle = self.new_handle()  # the waiter may be awaited again

    def soon(self, call: Callable[[], object]) -> None:
        self.loop.call_soon(call)

    def caller_of(self, call: Callable[[], object]) -> Callable[[], object]:
        """Return a thread-safe function that schedules ``call`` in this loop, or does nothing if the loop has ended."""
        loop = self.loop

        def post() -> None:
            try:
                loop.call_soon_threadsafe(call)
            except RuntimeError:
                pass

        return post


class TrioMailbox:
    __slots__ = ("_is_called", "has_woken_one", "is_dirty", "promised_to", "token", "waiters")

    def __init__(self, token: Any) -> None:
        self.token = token
        self.is_dirty = self.has_woken_one = False
        self.promised_to: object | None = None
        self.waiters: deque[Waiter] = deque()
        self._is_called = False

    def is_running(self) -> bool:
        import trio

        try:
            self.token.run_sync_soon(lambda: None)
        except trio.RunFinishedError:
            return False
        return True

    def new_handle(self) -> None:
        return None

    def wake(self) -> None:
        import trio

        self.is_dirty = False
        if self._is_called:
            return
        self._is_called = True
        try:
            self.token.run_sync_soon(self._drain)
        except trio.RunFinishedError:
            _drop_all(self.waiters)

    def _drain(self) -> None:
        from trio.lowlevel import reschedule

        self._is_called = False
        waiters = self.waiters
        for _ in range(len(waiters)):
            waiter = waiters.popleft()
            task, waiter.handle = waiter.handle, None
            if task is not None:
                reschedule(task)

    async def park(self, waiter: Waiter, on_cancel: Callable[[], object] | None = None) -> None:
        from trio.lowlevel import Abort, checkpoint_if_cancelled, current_task, wait_task_rescheduled

        await checkpoint_if_cancelled()
        if waiter.is_done:
            return

        def abort(raise_cancel: object) -> Abort:
            waiter.handle = None
            if on_cancel is not None:
                on_cancel()
            return Abort.SUCCEEDED

        waiter.handle = current_task()
        await wait_task_rescheduled(abort)

    async def park_for(self, waiter: Waiter, timeout: float | None) -> None:
        import trio

        with trio.move_on_after(inf if timeout is None else timeout):
            await self.park(waiter)

    def soon(self, call: Callable[[], object]) -> None:
        call()

    def caller_of(self, call: Callable[[], object]) -> Callable[[], object]:
        import trio

        token = self.token

        def post() -> None:
            try:
                token.run_sync_soon(call)
            except trio.RunFinishedError:
                pass

        return post


def _end_wait(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _drop_all(waiters: deque[Waiter]) -> None:
    while waiters:
        waiters.popleft().dropped()


_here = threading.local()


def mailbox_here() -> AsyncioMailbox | TrioMailbox:
    """Return the mailbox of the running event loop. Raises ``RuntimeError`` outside asyncio and trio."""
    loop = asyncio_loop_here()
    if loop is not None:
        mailbox = getattr(_here, "asyncio", None)
        if mailbox is None or mailbox.loop is not loop:
            mailbox = _here.asyncio = AsyncioMailbox(loop)
        return mailbox
    if "trio" not in sys.modules:
        raise RuntimeError(
            "no asyncio or trio loop is running in this thread; call this from async code, or use the sync API"
        )
    import trio

    token = trio.lowlevel.current_trio_token()
    found = getattr(_here, "trio", None)
    if found is None or found.token is not token:
        found = _here.trio = TrioMailbox(token)
    return found


def begin_engine() -> None:
    """Mark the current thread as the engine thread, so that a blocking call on it raises instead of deadlocking."""
    _here.is_engine = True


async def raise_if_cancelled() -> None:
    """Raise the cancellation exception if the running task is in a cancelled trio or anyio scope.

    Otherwise return without yielding to the event loop.
    """
    library = sys.modules.get("trio.lowlevel" if asyncio_loop_here() is None else "anyio.lowlevel")
    check = getattr(library, "checkpoint_if_cancelled", None)  # another thread may still be importing it
    if check is not None:
        await check()


class Completions:
    """Batches the wakeups of callers whose results are ready.

    Each caller's event loop has a ``Mailbox`` that collects results. At the end of each iteration of its own loop, the
    engine wakes every event loop that has new results, once.
    """

    def __init__(self, request_flush: Callable[[], object]) -> None:
        self.dirty: list[Mailbox] = []  # the mailboxes to wake at the end of this turn
        self._have_woken = False
        self._request_flush = request_flush
        self._is_forked = False

    @property
    def is_forked(self) -> bool:
        """Whether this object was inherited by a forked child, in which no waiter will ever be completed."""
        forks.notice()
        return self._is_forked

    def poison(self) -> None:
        self._is_forked = True

    def complete(self, waiter: Waiter) -> None:
        """Mark ``waiter`` as done and arrange to wake its caller.

        Call this on the engine thread after setting the result.
        """
        waiter.is_done = True
        self._have_woken = True
        mailbox = waiter.mailbox
        if mailbox is None:
            waiter.handle.release()
            return
        mailbox.waiters.append(waiter)
        if not mailbox.is_dirty:
            mailbox.is_dirty = True
            if not self.dirty:
                self._request_flush()
            self.dirty.append(mailbox)

    def pass_time(self, has_come: Callable[[], bool], timeout: float | None) -> float | None:
        """Return the real-time timeout for a thread that is about to block until ``has_come()`` is true.

        This implementation returns ``timeout`` unchanged. An engine in simulated time overrides it to spend the wait on
        its simulated clock, and returns how long the thread must still block in real time.
        """
        return timeout

    def note_wait(self, waiter: Waiter, timeout: float | None) -> None:
        """Record that the caller begins to wait for a signal or a feed. Only an engine in simulated time needs this."""

    def note_ttl(self, ttl_s: float) -> None:
        """Record that the caller's work expires after ``ttl_s``. Only an engine in simulated time needs this."""

    def have_woken(self) -> bool:
        """Return whether any waiter was completed since the previous call."""
        have_woken, self._have_woken = self._have_woken, False
        return have_woken

    def flush(self) -> None:
        dirty, self.dirty = self.dirty, []
        for mailbox in dirty:
            mailbox.wake()


class EnginePort(Protocol):
    """The part of the engine's interface that callers use to post calls and receive results."""

    completions: Completions

    def post(self, call: Call, argument: Any, /) -> None: ...
    def post_lazily(self, call: Call, argument: Any, /) -> None: ...
    def post_from_loop(self, call: Call, argument: Any, mailbox: Mailbox, /) -> None: ...


class Reply(Waiter):
    """A result that the engine will provide later. Tasks wait on an ``AsyncPending``, and threads on a ``Pending``.

    The engine starts the request by calling ``ask(session, reply)``. That call returns the session's record of the
    request, such as a ``Submission``, which is stored in ``held``. The engine needs this record later, to cancel the
    request or to acknowledge its answer. The result itself arrives in ``data`` or ``error``.
    """

    __slots__ = (
        "_abandon", "_is_given_up", "_taken", "_way", "ask", "blocks", "change", "data", "error", "held", "session",
    )  # fmt: skip

    def __init__(self, way: EnginePort, ask: Any, abandon: Call, taken: Call | None = None) -> None:
        super().__init__(self._mailbox())
        self._way = way
        self._abandon = abandon
        self._is_given_up = False
        self._taken = taken
        self.ask = ask
        self.data: Any = None
        self.error: BaseException | None = None
        self.held: Any = None
        self.session: Any = None
        self.blocks = blocks_here()
        self.change: Any = None  # the ``HoldChange`` of a command that concerns this process's holds

    @staticmethod
    def _mailbox() -> Mailbox | None:
        raise NotImplementedError

    def complete(self, data: Any, error: BaseException | None) -> None:
        """Set the result or error and wake the caller. The engine thread calls this exactly once."""
        if error is not None:
            note_loss_seen(self.blocks)
        self.data, self.error = data, error
        self._way.completions.complete(self)

    def dropped(self) -> None:
        self._abandon(self)  # no need to post, since this already runs on the engine thread

    def _given(self) -> Any:
        if self.error is not None:
            raise self.error
        if self._taken is not None:
            self._way.post_lazily(self._taken, self)
        return self.data

    def _given_up(self) -> None:
        if self.error is None and not self._is_given_up:
            self._way.post(self._abandon, self)
            self._is_given_up = True


class AsyncPending(Reply):
    """A result for which an asyncio or trio task waits."""

    __slots__ = ()
    mailbox: AsyncioMailbox | TrioMailbox

    @staticmethod
    def _mailbox() -> Mailbox:
        return mailbox_here()

    def begin(self, call: Call) -> None:
        """Schedule ``call(self)`` in the engine. That call is responsible for eventually completing this result."""
        self._way.post_from_loop(call, self, self.mailbox)

    async def run(self, call: Call) -> Any:
        """Schedule ``call(self)`` in the engine and return the result. If interrupted, abandon the request."""
        try:
            self._way.post_from_loop(call, self, self.mailbox)
            await self.mailbox.park(self, self._given_up)
            return self._given()
        except BaseException:
            self._given_up()
            raise
        finally:
            self.error = None  # otherwise the traceback makes a reference cycle

    async def comes_within(self, timeout: float | None, *, is_shielded: bool = False) -> bool:
        """Wait at most ``timeout`` seconds for the result without consuming it, and return whether it has arrived.

        If ``is_shielded`` is True, keep waiting even if the task is cancelled.
        """
        if is_shielded:
            import anyio

            with anyio.CancelScope(shield=True):
                return await self.comes_within(timeout)
        await self.mailbox.park_for(self, timeout)
        return self.is_done


class Pending(Reply):
    """A result for which a thread waits, the sync counterpart of ``AsyncPending``."""

    __slots__ = ()

    @staticmethod
    def _mailbox() -> None:
        return None

    def begin(self, call: Call) -> None:
        self._way.post(call, self)

    def run(self, call: Call) -> Any:
        try:
            self._way.post(call, self)  # inside the try, because Ctrl-C often arrives while this wakes the engine
            if not self.handle.acquire(True, CHECK_SIGNALS_S):  # most answers come within this first step
                self.wait_blocking()
            return self._given()
        except BaseException:
            self._given_up()
            raise
        finally:
            self.error = None

    def comes_within(self, timeout: float | None, *, is_shielded: bool = False) -> bool:
        return self.wait_blocking(timeout)
