"""Carries calls from a caller's thread or event loop to the engine's thread, and results back.

A caller makes a ``Reply``, posts it, and waits: on an asyncio future, as a parked trio task, or on a lock. The engine
completes it from its own thread. The expensive part is waking the other side (a system call, and the GIL changes
hands). So posts of one turn of an asyncio loop wake the engine once, and completions of one turn of the engine wake
each caller's loop once.

Cancellation and Ctrl-C: whatever ends the wait early posts ``abandon``, and the engine decides what to do (withdraw a
wait, give back a lock that was granted meanwhile, or forget a plain command). ``taken`` tells the engine that the value
has arrived. It wakes nobody, since nothing depends on it.

``SignalState`` is a switch that is set once; any thread may read it, and any loop may wait for it. A ``Feed`` passes
things on in order. Waiting and taking are separate calls, so a wait that is cancelled loses nothing.
"""

from __future__ import annotations

import sys
import threading
from _thread import allocate_lock
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from tauraft import errors, forks
from tauraft.engine.background import asyncio_loop_here, close_connections, must_have_run
from tauraft.logs import get_logger

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")
Call: TypeAlias = Callable[[Any], object]

logger: Final = get_logger("tauraft.engine")


class Post(Protocol):
    """How calls get into the engine: ``call(argument)`` runs in its loop, in order."""

    def __call__(self, call: Call, argument: Any, /) -> None: ...


class Mailbox(Protocol):
    """Where completions for one caller's loop are gathered."""

    is_dirty: bool
    has_woken_one: bool  # task, and no others with it; and nothing was posted since
    promised_to: object | None  # the engine that this loop will wake at the end of its turn
    waiters: deque[Waiter]

    def soon(self, call: Callable[[], object]) -> None:
        """Called in the loop: run ``call`` at the end of its turn."""

    def wake(self) -> None:
        """Called in the engine's thread, once in each turn. Drops the waiters if their loop has ended."""

    def new_handle(self) -> Any: ...


class Waiter:
    """A caller's wait for something that happens in the engine. Made and awaited by one caller."""

    __slots__ = ("handle", "is_done", "mailbox")

    def __init__(self, mailbox: Mailbox | None) -> None:
        self.mailbox = mailbox
        self.is_done = False
        if mailbox is None:
            if getattr(_here, "is_engine", False):
                raise RuntimeError(
                    "this thread does the work of tauraft in this process, so nothing may wait for the cluster here. A finalizer (`__del__`, a "
                    "weak reference's callback), which may run in any thread, must leave this to another thread"
                )
            self.handle: Any = allocate_lock()
            self.handle.acquire()
        else:
            self.handle = mailbox.new_handle()

    def dropped(self) -> None:
        """The caller's loop has ended: nobody will ever take the result."""

    async def wait(self) -> None:
        """Wait until completed, in the loop of this waiter's mailbox."""
        await self.mailbox.park(self)  # type: ignore[union-attr]

    def wait_blocking(self, timeout: float | None = None) -> bool:
        return bool(self.handle.acquire(True, -1 if timeout is None else timeout))


class AsyncioMailbox:
    __slots__ = ("_is_called", "has_woken_one", "is_dirty", "loop", "promised_to", "waiters")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.is_dirty = self.has_woken_one = False
        self.promised_to: object | None = None
        self.waiters: deque[Waiter] = deque()
        self._is_called = False

    def new_handle(self) -> asyncio.Future[None]:
        return self.loop.create_future()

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

    async def park(self, waiter: Waiter) -> None:
        await waiter.handle

    async def park_for(self, waiter: Waiter, timeout: float | None) -> None:
        # Not by ``asyncio.wait``, which needs two more turns of the loop: what the caller says next would come too late to travel with
        # what others say now.
        future = waiter.handle
        timer = None if timeout is None else self.loop.call_later(timeout, _end_wait, future)
        try:
            await future
        finally:
            if timer is not None:
                timer.cancel()
            if not waiter.is_done:
                waiter.handle = self.loop.create_future()  # it may be waited for again

    def soon(self, call: Callable[[], object]) -> None:
        self.loop.call_soon(call)

    def caller_of(self, call: Callable[[], object]) -> Callable[[], object]:
        """A function that any thread may call, to have ``call`` run in this loop; it does nothing once the loop has
        ended.
        """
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

    async def park(self, waiter: Waiter) -> None:
        from trio.lowlevel import Abort, checkpoint_if_cancelled, current_task, wait_task_rescheduled

        await checkpoint_if_cancelled()
        if waiter.is_done:
            return

        def abort(raise_cancel: object) -> Abort:
            waiter.handle = None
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
    """The mailbox of the running loop. Raises ``RuntimeError`` outside asyncio and trio."""
    loop = asyncio_loop_here()
    if loop is not None:
        mailbox = getattr(_here, "asyncio", None)
        if mailbox is None or mailbox.loop is not loop:
            mailbox = _here.asyncio = AsyncioMailbox(loop)
        return mailbox
    if "trio" not in sys.modules:
        raise RuntimeError("no asyncio or trio loop is running here; the sync version needs none")
    import trio

    token = trio.lowlevel.current_trio_token()
    found = getattr(_here, "trio", None)
    if found is None or found.token is not token:
        found = _here.trio = TrioMailbox(token)
    return found


def begin_engine() -> None:
    """Called by the engine in its thread: to wait there for the cluster would take for ever."""
    _here.is_engine = True


def task_number() -> int:
    """The number of the running task. Raises ``RuntimeError`` outside asyncio and trio, and in a loop's callback."""
    task: Any
    if asyncio_loop_here() is not None:
        import asyncio

        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("the asyncio loop runs a callback here, not a task")
    elif "trio" not in sys.modules:
        raise RuntimeError("no asyncio or trio loop is running here; the sync version needs none")
    else:
        import trio

        task = trio.lowlevel.current_task()
    number = _task_numbers.get(task)
    if number is None:
        number = _task_numbers[task] = next(_numbers)
    return number


def thread_number() -> int:
    """The number of the running thread. Unlike a thread's ident, it is never used again for another one."""
    number: int | None = getattr(_here, "number", None)
    if number is None:
        number = _here.number = next(_numbers)
    return number


def scope_here() -> int:
    """The number of the running task, or of the thread if no task runs in it."""
    try:
        return task_number()
    except RuntimeError:
        return thread_number()


def blocks_here() -> list[Any]:
    """A list of this thread: the tenures of the holds under which its ``with`` blocks are."""
    blocks: list[Any] | None = getattr(_here, "blocks", None)
    if blocks is None:
        blocks = _here.blocks = []
    return blocks


_numbers = count(1)
_task_numbers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


class Completions:
    """In the engine: the waiters completed in this turn, by mailbox."""

    def __init__(self, request_flush: Callable[[], object]) -> None:
        self.dirty: list[Mailbox] = []  # to be woken at the end of this turn
        self._have_woken = False
        self._request_flush = request_flush
        self._is_forked = False

    @property
    def is_forked(self) -> bool:
        """Is this a copy in a forked child? Then nobody will be completed."""
        forks.notice()
        return self._is_forked

    def poison(self) -> None:
        self._is_forked = True

    def complete(self, waiter: Waiter) -> None:
        """Called in the engine's thread, after the waiter's result was set."""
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

    def have_woken(self) -> bool:
        """Was any waiter completed since the last call?"""
        have_woken, self._have_woken = self._have_woken, False
        return have_woken

    def flush(self) -> None:
        dirty, self.dirty = self.dirty, []
        for mailbox in dirty:
            mailbox.wake()


class Way(Protocol):
    """What callers need of the engine."""

    completions: Completions

    def post(self, call: Call, argument: Any, /) -> None: ...
    def post_lazily(self, call: Call, argument: Any, /) -> None: ...
    def post_from_loop(self, call: Call, argument: Any, mailbox: Mailbox, /) -> None: ...


class Reply(Waiter):
    """A result that the engine will give: an ``AsyncPending`` if a task waits for it, a ``Pending`` if a thread does.

    ``ask(session, reply)``: called in the engine; returns what is ``held``, with which the reply can be abandoned or acknowledged, in the same
    ``session``.
    """

    __slots__ = ("_abandon", "_taken", "_way", "ask", "blocks", "data", "error", "held", "session")

    def __init__(self, way: Way, ask: Any, abandon: Call, taken: Call | None = None) -> None:
        super().__init__(self._mailbox())
        self._way = way
        self._abandon = abandon
        self._taken = taken
        self.ask = ask
        self.data: Any = None
        self.error: BaseException | None = None
        self.held: Any = None
        self.session: Any = None
        self.blocks = tuple(blocks_here())  # that were running when the call was made

    @staticmethod
    def _mailbox() -> Mailbox | None:
        raise NotImplementedError

    def complete(self, data: Any, error: BaseException | None) -> None:
        """Called in the engine's thread, once."""
        self.data, self.error = data, error
        self._way.completions.complete(self)

    def dropped(self) -> None:
        self._abandon(self)  # already in the engine's thread

    def _given(self) -> Any:
        if self.error is not None:
            raise self.error
        if self._taken is not None:
            self._way.post_lazily(self._taken, self)
        return self.data

    def _given_up(self) -> None:
        if self.error is None:
            self._way.post(self._abandon, self)


class AsyncPending(Reply):
    """A result for which an asyncio or trio task waits."""

    __slots__ = ()
    mailbox: AsyncioMailbox | TrioMailbox

    @staticmethod
    def _mailbox() -> Mailbox:
        return mailbox_here()

    def begin(self, call: Call) -> None:
        """Have the engine run ``call(self)``, which completes the result at some time."""
        self._way.post_from_loop(call, self, self.mailbox)

    async def result(self) -> Any:
        try:
            await self.mailbox.park(self)
            return self._given()
        except BaseException:
            self._given_up()
            raise
        finally:
            self.error = None  # otherwise the traceback makes a reference cycle

    async def comes_within(self, timeout: float | None, *, is_shielded: bool = False) -> bool:
        """Wait for it without taking it. ``is_shielded``: even if the task is cancelled."""
        if is_shielded:
            import anyio

            with anyio.CancelScope(shield=True):
                return await self.comes_within(timeout)
        await self.mailbox.park_for(self, timeout)
        return self.is_done


class Pending(Reply):
    """The sync version: a result for which a thread waits."""

    __slots__ = ()

    @staticmethod
    def _mailbox() -> None:
        return None

    def begin(self, call: Call) -> None:
        self._way.post(call, self)

    def result(self) -> Any:
        try:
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
    """What belongs to a cluster object, and handles such as locks that refer to one, cannot be pickled."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "what belongs to a cluster object stays in its process: send names and values, and make a cluster object over there"
        )


class Awaited:
    """Something that callers wait for in tasks and threads. ``_has_come`` says whether it has happened.

    What waits is in dicts, in order, as their keys: one of thousands is removed as fast as one of two, and of those that are empty, as most
    are, Python's garbage collector has nothing to look at.

    There are no locks in it, and in what is built on it. A signal's handler or a finalizer may interrupt any line here, and then
    use the cluster, or close it: it would wait for ever for a lock that the interrupted code has. Instead each side first writes down
    what it has (a waiter; that it has happened) and then looks for what the other side wrote. So at least one of them sees both, and
    whoever takes a thing from its dict deals with it.
    """

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: dict[Waiter, None] = {}

    def _has_come(self) -> bool:
        raise NotImplementedError

    async def wait(self, timeout: float | None) -> bool:
        """Wait until it has happened, at most ``timeout`` seconds. Returns whether it has."""
        mailbox = mailbox_here()
        waiter = Waiter(mailbox)
        try:
            if self._register(waiter):
                await mailbox.park_for(waiter, timeout)
        finally:
            self._unregister(waiter)
        return self._has_come()

    def wait_blocking(self, timeout: float | None) -> bool:
        """As ``wait``, in a thread."""
        waiter = Waiter(None)
        try:
            if self._register(waiter):
                waiter.wait_blocking(timeout)
        finally:
            self._unregister(waiter)
        return self._has_come()

    def _register(self, waiter: Waiter) -> bool:
        """Returns whether there is something to wait for."""
        self._waiters[waiter] = None
        return not self._has_come()

    def _unregister(self, waiter: Waiter) -> None:
        self._waiters.pop(waiter, None)  # unless it was completed


class SignalState(OfThisProcess, Awaited):
    """Off, then on for good. ``set`` is called in the engine's thread, everything else in any.

    In a forked child the state is not known: waiting or asking there raises ``ForkedProcess``.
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
        # A thread that adds one of these now sees that it is set.
        for hook in _taken_from(self._hooks):
            hook()
        for waiter in _taken_from(self._waiters):
            assert self._completions is not None
            self._completions.complete(waiter)

    def must_be_own(self) -> None:
        if self._completions is not None and self._completions.is_forked:
            raise errors.ForkedProcess("this belongs to the process that forked this one; make your own in the child")

    def add_hook(self, hook: Callable[[], object]) -> None:
        """For our own code, not users' callbacks: ``hook`` runs in the thread that calls ``set``, or at once if it is
        set already. It must neither block nor raise.
        """
        self._hooks[hook] = None
        if self.is_set and self._hooks.pop(hook, False) is None:
            hook()

    def remove_hook(self, hook: Callable[[], object]) -> None:
        self._hooks.pop(hook, None)

    def add_callback(self, call: Callable[[], object]) -> None:
        self.must_be_own()
        self.add_hook(partial(run_apart, call))

    def _has_come(self) -> bool:
        return self.is_set

    def _register(self, waiter: Waiter) -> bool:
        self.must_be_own()
        return super()._register(waiter)


def _taken_from(things: dict[T, None]) -> Iterator[T]:
    """Those that are there now, one after another; each thing is taken by one thread only."""
    for thing in list(things) if things else ():
        if things.pop(thing, False) is None:
            yield thing


class Bodies:
    """Counts the running blocks that are cancelled when what they hold is lost. Used from any thread; without a lock, as ``Awaited``."""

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
        """Wait, in the engine's loop, until no such block runs."""
        import trio

        self._gone = trio.Event()
        if self._running:
            await self._gone.wait()


class Work:
    """Something that this process has begun, and must report, or give back, before its session ends. It has ended, too, when nobody refers to it
    any more.
    """

    __slots__ = ("_of", "number")

    def __init__(self, of: WorkInHand) -> None:
        self._of = of
        self.number = next(_numbers)

    def ended(self) -> None:
        self._of.end(self.number)

    def __del__(self, is_at_exit: Callable[[], bool] = sys.is_finalizing) -> None:
        if hasattr(self, "number") and not is_at_exit():  # without: Ctrl-C came while it was made
            self.ended()


class WorkInHand:
    """All ``Work`` of one facade. Used from any thread; without a lock, as ``Awaited``."""

    def __init__(self, post: Post) -> None:
        self._post = post
        self._scopes: dict[int, int] = {}  # which task or thread began it, by its number
        self._closers: list[tuple[int, SignalState]] = []

    def begin(self) -> Work:
        work = Work(self)
        self._scopes[work.number] = scope_here()
        return work

    def end(self, number: int) -> None:
        if self._scopes.pop(number, None) is not None and self._closers:
            self._post(self._look, None)

    def is_here(self) -> bool:
        """Whether this task or thread has work in hand."""
        return bool(self._scopes) and scope_here() in list(self._scopes.values())

    def rests(self, completions: Completions) -> SignalState:
        """Set once nothing is left but what the calling task or thread has begun: it would wait for itself."""
        rests = SignalState(completions)
        self._closers.append((scope_here(), rests))
        self._post(self._look, None)
        return rests

    def _look(self, _: None) -> None:
        scopes = set(self._scopes.values())
        for here, rests in self._closers:
            if scopes <= {here}:
                rests.set()


class Feed(Awaited):
    """Things that the engine puts and callers take, in order, until the feed ends. The caller of ``put`` has to bound
    how many wait.

    ``put`` and ``end`` are called in the engine's thread; ``taken(size)`` in the taker's, for each thing taken.
    """

    __slots__ = ("_completions", "_error", "_taken", "_things")

    def __init__(self, completions: Completions, taken: Callable[[int], object]) -> None:
        super().__init__()
        self._completions = completions
        self._taken = taken
        self._things: deque[tuple[Any, int]] = deque()
        self._error: BaseException | None = None

    def put(self, thing: Any, size: int) -> None:
        self._things.append((thing, size))
        self._wake_takers()

    def end(self, error: BaseException) -> None:
        """End the feed. What was put before can still be taken."""
        if self._error is None:
            self._error = error
        self._wake_takers()

    def take(self) -> Any | None:
        """The next thing; None if there is none yet. Once all are taken, raises the error with which the feed ended."""
        error = self._error  # looked at first: nothing is put after it
        try:
            thing, size = self._things.popleft()
        except IndexError:
            if error is not None:
                raise error.with_traceback(None) from None
            return None
        if size:
            self._taken(size)
        return thing

    def _wake_takers(self) -> None:
        for waiter in _taken_from(self._waiters):
            self._completions.complete(waiter)

    def _has_come(self) -> bool:
        """There is something to take, or the feed has ended. Another taker may be faster."""
        return bool(self._things) or self._error is not None


def run_apart(call: Callable[[], object]) -> None:
    """Run a user's callback on a thread of its own: on the engine's thread it could block every session of the process, and on one with
    other callbacks it could keep these from running.
    """

    def run() -> None:
        try:
            must_have_run(call())
        except SystemExit:
            logger.exception("a callback left with SystemExit, which ends only its own thread: the process goes on")
        except Exception:
            logger.exception("a callback failed")
        finally:
            close_connections()

    try:
        threading.Thread(target=run, name="tauraft-signal", daemon=True).start()
    except RuntimeError:  # the system gives this process no more threads; the engine has to go on
        logger.exception("a callback was not called")
