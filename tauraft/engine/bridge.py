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

``SignalState`` is a flag that is set once. Any thread may read it, and any loop may wait for it. A ``Feed`` delivers
items in order. Waiting for an item and taking it are separate calls, so a cancelled wait loses nothing.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, TypeAlias, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

from tauraft import errors
from tauraft.engine.background import asyncio_loop_here, close_connections, must_have_run, report_start
from tauraft.engine.claim_gate import ClaimGate
from tauraft.engine.running_blocks import blocks_here, ending_waits, note_loss_seen
from tauraft.util import forks
from tauraft.util.logs import get_logger
from tauraft.util.system import allocate_lock

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")
Call: TypeAlias = Callable[[Any], object]

logger: Final = get_logger("tauraft.engine")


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
            if getattr(_here, "is_engine", False):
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
        return bool(self.handle.acquire(True, -1 if timeout is None else timeout))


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


def task_number() -> int:
    """Return a unique number for the running task. Raises ``RuntimeError`` if no asyncio or trio task is running."""
    task: Any
    if asyncio_loop_here() is not None:
        import asyncio

        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("this must be called from an asyncio task, but was called from an event loop callback")
    elif "trio" not in sys.modules:
        raise RuntimeError(
            "no asyncio or trio loop is running in this thread; call this from async code, or use the sync API"
        )
    else:
        import trio

        task = trio.lowlevel.current_task()
    number = _task_numbers.get(task)
    if number is None:
        number = _task_numbers[task] = next(_numbers)
        _scopes[number] = task
    return number


async def raise_if_cancelled() -> None:
    """Raise the cancellation exception if the running task is in a cancelled trio or anyio scope.

    Otherwise return without yielding to the event loop.
    """
    library = sys.modules.get("trio.lowlevel" if asyncio_loop_here() is None else "anyio.lowlevel")
    check = getattr(library, "checkpoint_if_cancelled", None)  # another thread may still be importing it
    if check is not None:
        await check()


def thread_number() -> int:
    """Return a unique number for the current thread. Unlike ``threading.get_ident()``, it is never reused."""
    number: int | None = getattr(_here, "number", None)
    if number is None:
        number = _here.number = next(_numbers)
        _scopes[number] = _here.life = _ThreadLife()
    return number


class _ThreadLife:
    """An object that lives exactly as long as its thread, because only a thread-local variable refers to it."""


def has_ended(scope: int) -> bool:
    """Return whether the task or thread with this number has finished."""
    found = _scopes.get(scope)
    if found is None or isinstance(found, _ThreadLife):
        return found is None
    if hasattr(found, "done"):
        return bool(found.done())
    return getattr(found.coro, "cr_frame", True) is None  # a trio task


def scope_here() -> int:
    """Return the unique number of the running task, or of the current thread if no task is running."""
    try:
        return task_number()
    except RuntimeError:
        return thread_number()


_numbers = count(1)
_task_numbers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
_scopes: WeakValueDictionary[int, Any] = WeakValueDictionary()  # the task or ``_ThreadLife`` of each number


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
            self.handle.acquire()
            return self._given()
        except BaseException:
            self._given_up()
            raise
        finally:
            self.error = None

    def comes_within(self, timeout: float | None, *, is_shielded: bool = False) -> bool:
        return self.wait_blocking(timeout)


class OfThisProcess:
    """A mixin that forbids pickling, for objects such as locks that are tied to a cluster object in this process."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "this object belongs to a cluster object in this process and cannot be pickled; send names and values "
            "instead, and create a cluster object in the other process"
        )


class Awaited:
    """The base class of conditions that tasks and threads can wait for. Subclasses implement ``_has_come``.

    Waiters are stored as the keys of a dict. A dict keeps their order and removes a waiter in constant time. Most of
    these dicts are empty, and an empty dict costs the garbage collector nothing.

    This class and its subclasses use no locks. A signal handler or a finalizer may interrupt any line here and call the
    cluster. That call would deadlock if the interrupted code held a lock.

    Instead, the waiting side adds its waiter and then checks the condition. The signalling side sets the condition and
    then checks for waiters. At least one side therefore sees the other. A waiter is woken only by the side that removes
    it from the dict.
    """

    __slots__ = ("_waiters",)
    _completions: Completions | None

    def __init__(self) -> None:
        self._waiters: dict[Waiter, None] = {}

    def _has_come(self) -> bool:
        raise NotImplementedError

    async def wait(self, timeout: float | None) -> bool:
        """Wait at most ``timeout`` seconds for the condition, and return whether it holds."""
        mailbox = mailbox_here()
        waiter = Waiter(mailbox)
        try:
            if self._register(waiter):
                self._note_wait(waiter, timeout)
                await mailbox.park_for(waiter, timeout)
        finally:
            self._unregister(waiter)
        return self._has_come()

    def wait_blocking(self, timeout: float | None) -> bool:
        """Block the thread at most ``timeout`` seconds for the condition, and return whether it holds."""
        waiter = Waiter(None)
        try:
            if self._register(waiter):
                self._note_wait(waiter, timeout)
                waiter.wait_blocking(self._pass_time(timeout))
        finally:
            self._unregister(waiter)
        return self._has_come()

    def _note_wait(self, waiter: Waiter, timeout: float | None) -> None:
        if self._completions is not None:
            self._completions.note_wait(waiter, timeout)

    def _pass_time(self, timeout: float | None) -> float | None:
        return timeout if self._completions is None else self._completions.pass_time(self._has_come, timeout)

    def _register(self, waiter: Waiter) -> bool:
        """Add ``waiter``, and return True if the condition does not hold yet, so that the caller must wait."""
        self._waiters[waiter] = None
        return not self._has_come()

    def _unregister(self, waiter: Waiter) -> None:
        self._waiters.pop(waiter, None)  # the waiter is already gone if it was completed


class SignalState(OfThisProcess, Awaited):
    """A flag that is set once and never cleared. Only the engine thread calls ``set``, and any thread may wait.

    A forked child cannot know the flag's state, so waiting for it or querying it there raises ``ForkedProcess``.
    """

    __slots__ = ("_completions", "_hooks", "is_set")

    def __init__(self, completions: Completions | None) -> None:
        super().__init__()
        self.is_set = False
        self._completions = completions
        self._hooks: dict[Callable[[], object], None] = {}

    def set(self) -> None:
        if self.is_set:
            return
        self.is_set = True
        # A thread that adds a hook or a waiter after this point sees that the flag is set, and handles that itself.
        for hook in _taken_from(self._hooks):
            hook()
        for waiter in _taken_from(self._waiters):
            assert self._completions is not None
            self._completions.complete(waiter)

    @property
    def is_own(self) -> bool:
        return self._completions is None or not self._completions.is_forked

    def must_be_own(self) -> None:
        if self._completions is not None and self._completions.is_forked:
            raise errors.ForkedProcess(
                "this object belongs to the parent of this forked process; create a new one in the child"
            )

    def add_hook(self, hook: Callable[[], object]) -> None:
        """Run ``hook`` in the thread that calls ``set``, or immediately if the flag is already set.

        The hook must neither block nor raise. This is for tauraft's own code. Use ``add_callback`` for users'
        callbacks.
        """
        self._hooks[hook] = None
        if self.is_set and self._hooks.pop(hook, False) is None:
            hook()

    def remove_hook(self, hook: Callable[[], object]) -> None:
        self._hooks.pop(hook, None)

    def add_callback(self, call: Callable[[], object]) -> None:
        self.must_be_own()
        self.add_hook(partial(run_callback_in_thread, call))

    def _has_come(self) -> bool:
        return self.is_set

    def _register(self, waiter: Waiter) -> bool:
        self.must_be_own()
        return super()._register(waiter)


class _Stoppable(Awaited):
    """A condition whose waits raise when the cron run that encloses them is told to stop (SAFETY 81)."""

    __slots__ = ()

    async def wait(self, timeout: float | None) -> bool:
        with self._until_stopped() as condition:
            return await Awaited.wait(condition, timeout)

    def wait_blocking(self, timeout: float | None) -> bool:
        with self._until_stopped() as condition:
            return Awaited.wait_blocking(condition, timeout)

    @contextmanager
    def _until_stopped(self) -> Iterator[Awaited]:
        block = ending_waits(blocks_here())
        yield self if block is None else _Either(self, block.tenure)
        if block is not None and block.tenure.is_lost:
            raise block.loss()


class _Either(Awaited):
    """A condition for a single wait, which holds when ``condition`` holds or ``flag`` is set."""

    def __init__(self, condition: Awaited, flag: SignalState) -> None:
        super().__init__()
        self._condition, self._flag, self._completions = condition, flag, condition._completions

    def _has_come(self) -> bool:
        return self._flag.is_set or self._condition._has_come()

    def _register(self, waiter: Waiter) -> bool:
        self._waiter = waiter
        self._flag._hooks[self._wake] = None  # ``add_hook`` might call it here, outside the engine
        return self._condition._register(waiter) and not self._flag.is_set

    def _unregister(self, waiter: Waiter) -> None:
        self._flag.remove_hook(self._wake)
        self._condition._unregister(waiter)

    def _wake(self) -> None:
        if self._condition._waiters.pop(self._waiter, False) is None:
            assert self._flag._completions is not None
            self._flag._completions.complete(self._waiter)


class StoppableSignalState(_Stoppable, SignalState):
    """A flag for which a stopped cron run cannot wait."""

    __slots__ = ()


class _SignalOfThreads(SignalState):
    """A flag whose waits use real time even under a simulated clock, because it depends on work in other threads."""

    __slots__ = ()

    def _pass_time(self, timeout: float | None) -> float | None:
        return timeout


def _taken_from(things: dict[T, None]) -> Iterator[T]:
    """Remove and yield the current keys of the dict ``things``. If several threads do this, only one gets each key."""
    for thing in list(things) if things else ():
        if things.pop(thing, False) is None:
            yield thing


class CancellableBlocks:
    """Counts the running ``with`` blocks that must be cancelled if their lock, lease or leadership is lost.

    Any thread may use the counter. It uses no mutex, because a signal handler could deadlock on one.
    """

    def __init__(self, post: Post) -> None:
        self._running: list[None] = []
        self._post = post
        self._gone: Any = None

    def begin(self) -> None:
        self._running.append(None)

    def end(self) -> None:
        self._running.pop()
        if not self._running and self._gone is not None:
            self._post(lambda _: self._gone.set(), None)

    async def have_ended(self) -> None:
        """Wait until all cancellable ``with`` blocks have exited. Call this in the engine's loop."""
        import trio

        self._gone = trio.Event()
        if self._running:
            await self._gone.wait()


class Work:
    """A token for one piece of unfinished work, which the cluster object waits for before it closes its session.

    Such work still has to report a result or release something. It counts as finished when ``ended`` is called or when
    this token is garbage collected.
    """

    __slots__ = ("_of", "number")

    def __init__(self, of: InFlightWork) -> None:
        self._of = of
        self.number = next(_numbers)

    def ended(self) -> None:
        self._of.end(self.number)

    @property
    def is_too_late(self) -> bool:
        """Whether a close has begun, and may not wait for this work. Read this right after the work has begun."""
        return self._of.is_too_late(self.number)

    def abandon(self) -> None:
        """Stop waiting for the task or thread that began this work, including for any other work that it has begun.

        Call this from another thread if that task or thread hangs. It has no effect after ``ended``.
        """
        self._of.end_scope_of(self.number)

    @property
    def _claim_gate(self) -> ClaimGate:
        return self._of.claim_gate

    def _as_claim(self, tenure: Any = None, renewal: object = None) -> None:
        """Count this work as a claim of the calling task or thread, for which a stopping application waits.

        With a ``tenure``, it no longer counts once the claim has been acknowledged in a transaction, and the stop
        keeps the claim alive with the command ``renewal``.
        """
        if tenure is not None:
            tenure.prepare_renewal(renewal)
        self._of.note_claim(self.number, tenure)

    def _drop_claim(self) -> None:
        self._of.drop_claim(self.number)

    def __del__(self, is_at_exit: Callable[[], bool] = sys.is_finalizing) -> None:
        if hasattr(self, "number") and not is_at_exit():  # ``number`` is missing if Ctrl-C interrupted ``__init__``.
            self.ended()


class InFlightWork:
    """Tracks the unfinished ``Work`` of one cluster object, so that closing the object can wait for that work.

    Any thread may use it. It uses no mutex, because a signal handler could deadlock on one.
    """

    def __init__(self, post: Post) -> None:
        self._post = post
        self._scopes: dict[int, int] = {}  # maps each work number to the task or thread that began it
        self._loops: dict[int, AsyncioMailbox | TrioMailbox] = {}  # for the work that a task began
        self._closers: list[tuple[int, SignalState]] = []
        # By work number, the task or thread that has each claim, and the claim's tenure if it is outside a block.
        # A pair for each claim would burden the garbage collector.
        self._claims: dict[int, int] = {}
        self._outside_blocks: dict[int, Any] = {}
        self.claim_gate = ClaimGate(scope_here)
        self.overdue: set[int] = set()  # the work that has outlasted a whole drain
        self.drained_s = 0.0  # how long that drain lasted

    def begin(self) -> Work:
        work = Work(self)
        try:
            self._scopes[work.number], self._loops[work.number] = task_number(), mailbox_here()
        except RuntimeError:
            self._scopes[work.number] = thread_number()
        return work

    def note_claim(self, number: int, tenure: object) -> None:
        if ending_waits(blocks_here()) is None:  # the claims of a cron run are part of that run
            self._outside_blocks[number], self._claims[number] = tenure, scope_here()

    def drop_claim(self, number: int) -> None:
        self._claims.pop(number, None)
        self._outside_blocks.pop(number, None)

    def claimants(self) -> set[int]:
        """Return the tasks and threads that have claimed an unsettled queue item, or have entered its block."""
        scopes = self._scopes.copy()
        return {
            scope
            for number, user in self._claims.copy().items()
            if number in scopes and ((tenure := self._outside_blocks.get(number)) is None or not tenure.was_given_up)
            for scope in (scopes[number], user)
        }

    def claims_outside_blocks(self) -> list[Any]:
        """Return the tenures of the claims that no block renews."""
        return [tenure for tenure in self._outside_blocks.copy().values() if tenure is not None]

    def numbers(self) -> set[int]:
        """Return the numbers of the work in progress."""
        return set(self._scopes.copy())

    def time_to_finish_s(self, shutdown_timeout_s: float) -> float:
        """Return how long a close waits. A drain that all the work has outlasted counts for up to half of the timeout."""
        drained_s = self.drained_s if self.overdue and self.numbers() <= self.overdue else 0.0
        return max(shutdown_timeout_s - drained_s, shutdown_timeout_s / 2)

    def end_stranded(self) -> None:
        """End the work of tasks whose event loop has stopped. Call this at exit, when no loop will start again."""
        for number, mailbox in self._loops.copy().items():
            if not mailbox.is_running():
                self.end(number)

    def end_scope_of(self, number: int) -> None:
        """End the work ``number``, and all other work that the same task or thread has begun."""
        scopes = self._scopes.copy()
        for other, scope in scopes.items():
            if scope == scopes.get(number):
                self.end(other)

    def end(self, number: int) -> None:
        self._loops.pop(number, None)
        self.drop_claim(number)
        if self._scopes.pop(number, None) is not None and self._closers:
            self._post(self._look, None)

    def is_here(self) -> bool:
        """Return whether the current task or thread began a ``Work`` that has not ended yet."""
        return bool(self._scopes) and scope_here() in self._scopes.values()

    def is_in(self, scope: int) -> bool:
        """Return the same as ``is_here`` for the task or thread with the number ``scope``."""
        return scope in self._scopes.copy().values()

    def is_too_late(self, number: int) -> bool:
        """Return whether a close has begun, and the task or thread of the work ``number`` has no other work."""
        return bool(self._closers) and list(self._scopes.copy().values()).count(self._scopes.get(number, 0)) <= 1

    def is_only_here(self) -> bool:
        """Return whether no other task or thread has work in progress."""
        return set(self._scopes.copy().values()) <= {scope_here()}

    def rests(self, completions: Completions) -> SignalState:
        """Return a flag that is set when all ``Work`` that was started with ``begin`` has ended.

        A ``Work`` that the calling task or thread started is ignored, because waiting for it would deadlock.
        """
        rests = _SignalOfThreads(completions)
        self._closers.append((scope_here(), rests))
        self.claim_gate.open()  # the waiting workers try again, and learn of the close
        self._post(self._look, None)
        return rests

    def _look(self, _: None) -> None:
        scopes = set(self._scopes.values())
        for here, rests in self._closers:
            if scopes <= {here}:
                rests.set()


class Feed(_Stoppable):
    """An ordered queue of items that the engine produces and callers consume, until the engine ends it.

    The queue is unbounded, so the producer must limit how many items wait. ``put`` and ``end`` are called on the engine
    thread. The callback ``taken(size)`` runs in the consumer's thread each time the consumer takes an item.
    """

    __slots__ = ("_completions", "_error", "_is_interrupted", "_taken", "_things")
    _completions: Completions

    def __init__(self, completions: Completions, taken: Callable[[int], object]) -> None:
        super().__init__()
        self._completions = completions
        self._taken = taken
        self._things: deque[tuple[Any, int]] = deque()
        self._error: BaseException | None = None
        self._is_interrupted = False

    def put(self, thing: Any, size: int) -> None:
        self._things.append((thing, size))
        self._wake_takers()

    def end(self, error: BaseException) -> None:
        """End the feed with ``error``. Items that are already queued can still be taken."""
        if self._error is None:
            self._error = error
        self._wake_takers()

    def set_interrupted(self, is_interrupted: bool) -> None:
        """Pass True to make every wait for an item return at once, even without an item. Pass False to undo this.

        A watch uses this to wake its reader when contact with the leader is lost. Call this on the engine thread.
        """
        self._is_interrupted = is_interrupted
        if is_interrupted:
            self._wake_takers()

    def take(self) -> Any | None:
        """Return the next item, or None if there is none yet. If the feed has ended and is empty, raise its error."""
        error = self._error  # read the error first, because no item is added after it is set
        try:
            thing, size = self._things.popleft()
        except IndexError:
            if error is not None:
                note_loss_seen(blocks_here())
                raise error.with_traceback(None) from None
            return None
        if size:
            self._taken(size)
        return thing

    def _wake_takers(self) -> None:
        for waiter in _taken_from(self._waiters):
            self._completions.complete(waiter)

    def _has_come(self) -> bool:
        """Return whether the feed has an item, has ended or is interrupted, so that a consumer can stop waiting.

        Another consumer may still take the item first.
        """
        return bool(self._things) or self._error is not None or self._is_interrupted


def run_callback_in_thread(call: Callable[[], object]) -> None:
    """Run a user's callback on a new thread.

    A slow callback would block every session of the process if it ran on the engine thread, and would block other
    callbacks if it ran on a shared thread.
    """

    def run() -> None:
        try:
            must_have_run(call())
        except SystemExit:
            logger.exception("a callback raised SystemExit, which ends only its own thread; the process keeps running")
        except BaseException:
            logger.exception("a callback failed")
        finally:
            close_connections()

    thread = threading.Thread(target=run, name="tauraft-signal", daemon=True)
    try:
        thread.start()
        report_start(thread)
    except RuntimeError:  # the process cannot start more threads, but the engine must keep running
        logger.exception("a callback was not called, because no thread could be started for it")
