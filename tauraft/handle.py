"""What the author of a handle imports: how it sends commands, and how it learns that something was lost.

A handle is a class that uses an ``AsyncSubmitter`` and awaits only ``submit``, ``query``, ``transaction``, watches and ``Signal.wait``. So
its sync version can be generated (``tauraft twin``), and it works in any event loop. A handle that gives out holds takes an
``AsyncHolder``, which every cluster and client is, too: its ``tenure`` renews a hold, and counts it as lost in time (SAFETY 2, 17).

To follow changes, ``submitter.watch(TABLE, low="a/", high="a0")`` follows the rows of a table in a range of keys. It yields a ``Frame`` for
each command, or a ``State`` if frames were missed; ``map`` converts them to events of the handle:

    def leaders(self) -> AsyncWatch[Leader | None]:
        return self._cluster.watch(TERMS, key=self.name, with_state=True).map(_leaders_of)

This module also has the checks that every handle makes when it is called, before anything is sent: a wrong type is a ``TypeError``, a wrong
value an ``InvalidArgument``.

Not here: how commands reach the engine (``engine.bridge``, ``facade.caller``), and the handles themselves (``tauraft_primitives``).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, Final, Generic, Literal, Protocol, Self, TypeAlias, TypeVar, overload

from tauraft import errors
from tauraft.client.watch import Frame, RowChange, State, Subscription, WatchRequest, decode_arrived
from tauraft.engine import bridge
from tauraft.engine.background import AsyncCalls, AsyncTasks, Calls, Tasks, check_callback, in_words, must_have_run
from tauraft.engine.bridge import Work
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import check_name
from tauraft.fsm.payloads import decode_answer as decode_part, encode_message as encode_part
from tauraft.fsm.uncollected import never_collect
from tauraft.limits import MAX_DURATION_S
from tauraft.records import dataclass
from tauraft.typed import clean as clean_text, seconds as parse_seconds
from tauraft.types import Consistency, Owner

if TYPE_CHECKING:
    from types import TracebackType

__all__ = [
    "AsyncBackgroundWork", "AsyncCalls", "AsyncHere", "AsyncHolder", "AsyncLossGuard", "AsyncOpen", "AsyncOpening",
    "AsyncReturned", "AsyncSignal", "AsyncSubmitter", "AsyncTasks", "AsyncWatch", "AsyncWith", "BackgroundWork",
    "Calls", "Frame", "Here", "Holder", "LossGuard", "MAX_TIMEOUT_S", "Open", "Opening", "RaftStanding", "Recall",
    "Reminder", "Returned", "RowChange", "Signal", "State", "Submitter", "TableName", "Tasks", "Tenure", "Watch",
    "With", "Work", "as_bytes", "check_callback", "check_name", "check_patience", "check_timeout", "check_ttl",
    "clean_text", "decode_part", "encode_part", "how_long_since", "in_words", "must_have_run", "never_collect",
    "parse_seconds",
]  # fmt: skip

R = TypeVar("R")
S = TypeVar("S")
K = TypeVar("K")
V = TypeVar("V")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
T = TypeVar("T")
AsyncW = TypeVar("AsyncW", bound="AsyncBackgroundWork")
W = TypeVar("W", bound="BackgroundWork")

MAX_TIMEOUT_S: Final = 60.0


class AsyncSubmitter(Protocol):
    """What a handle sends its commands through: any ``AsyncCluster`` or ``AsyncClient``."""

    async def submit(self, command: Command[R], *, timeout: float | None = None) -> R:
        """Run ``command`` once. If it waits, ``timeout`` ends the wait with ``WaitTimeout``, and nothing is held;
        otherwise it raises ``Unavailable``, whose ``outcome`` says whether the command may have taken effect.
        """

    async def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> R:
        """Ask something, without changing anything. ``consistency="stale"``: as the replica in use has it."""

    @overload
    async def transaction(self, a: Command[A], /, *, timeout: float | None = None) -> tuple[A]: ...
    @overload
    async def transaction(self, a: Command[A], b: Command[B], /, *, timeout: float | None = None) -> tuple[A, B]: ...
    @overload
    async def transaction(
        self, a: Command[A], b: Command[B], c: Command[C], /, *, timeout: float | None = None
    ) -> tuple[A, B, C]: ...
    @overload
    async def transaction(self, *commands: Command[Any], timeout: float | None = None) -> tuple[Any, ...]: ...

    def watch(
        self,
        table: TableName[K, V],
        *,
        key: K | None = None,
        low: K | None = None,
        high: K | None = None,
        since_revision: int | None = None,
        with_state: bool = False,
    ) -> AsyncWatch[Frame[K, V] | State[K, V]]:
        """Follow the rows of ``table``: that of one ``key``, or those with ``low`` <= key < ``high``; None means no bound.

        It yields changes from the moment it is entered; or all after ``since_revision``; or, ``with_state``, a
        ``State`` first. No frame is skipped or given twice, even after a reconnection. If some are no longer kept, a
        ``State`` gives the present rows.
        """


class Submitter(Protocol):
    """The sync version of ``AsyncSubmitter``: any ``Cluster`` or ``Client``."""

    def submit(self, command: Command[R], *, timeout: float | None = None) -> R:
        """As ``AsyncSubmitter.submit``."""

    def query(self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | None = None) -> R:
        """Ask, without changing anything. ``consistency="stale"``: as the replica in use has it."""

    @overload
    def transaction(self, a: Command[A], /, *, timeout: float | None = None) -> tuple[A]: ...
    @overload
    def transaction(self, a: Command[A], b: Command[B], /, *, timeout: float | None = None) -> tuple[A, B]: ...
    @overload
    def transaction(
        self, a: Command[A], b: Command[B], c: Command[C], /, *, timeout: float | None = None
    ) -> tuple[A, B, C]: ...
    @overload
    def transaction(self, *commands: Command[Any], timeout: float | None = None) -> tuple[Any, ...]: ...

    def watch(
        self,
        table: TableName[K, V],
        *,
        key: K | None = None,
        low: K | None = None,
        high: K | None = None,
        since_revision: int | None = None,
        with_state: bool = False,
    ) -> Watch[Frame[K, V] | State[K, V]]:
        """Follow the rows of ``table``: that of one ``key``, or those with ``low`` <= key < ``high``; None means no bound.

        It yields changes from the moment it is entered; or all after ``since_revision``; or, ``with_state``, a
        ``State`` first. No frame is skipped or given twice, even after a reconnection. If some are no longer kept, a
        ``State`` gives the present rows.
        """


class Tenure(Protocol):
    """How long a hold can be relied on. It can be checked from any thread, without asking the cluster."""

    @property
    def deadline(self) -> float:
        """In seconds of CLOCK_BOOTTIME; never later than the cluster's own deadline."""

    def remaining(self) -> float:
        """Seconds until this process must consider the hold lost; <= 0: it is lost. Raises ``ForkedProcess`` in a
        child.
        """

    @property
    def is_lost(self) -> bool:
        """Compares the deadline with the clock: so it is True as soon as the deadline has passed, even if the process
        was suspended.

        Raises ``ForkedProcess`` in a child of the process that holds it.
        """

    @property
    def state(self) -> bridge.SignalState:
        """Set when the hold is lost; not when it was given back."""

    def restart(self, *, ttl: float, started: float) -> None:
        """The cluster has granted a new ``ttl`` from ``started`` on, in place of the old one. If the hold was lost, it
        stays lost.
        """

    def renew_by(self, renewal: Command[Any]) -> None:
        """From now on renew it by ``renewal``, each third of its ttl. It is lost if that is refused, or answered with ``()``."""

    def end(self) -> None:
        """The hold was given back: it is not renewed any more, and can no longer be lost."""

    def lose(self) -> None:
        """Consider the hold lost now, whatever its deadline: what is done under it must stop."""

    def lose_when(self, command: Command[Any]) -> None:
        """Consider the hold lost when ``command``, which waits, is answered or refused. If the hold is given back
        before, ``command`` is withdrawn.
        """

    def return_by(self, command: Callable[[], Command[A]], returned: Callable[[A, float], object]) -> None:
        """If the session is lost, submit ``command()`` in the one that follows, and call ``returned(answer, started)``, which makes a new
        tenure. It runs in the engine, and must neither wait nor raise. Nothing happens if the hold was given back before.
        """

    def body_begins(self) -> None:
        """A block begins that is cancelled if this hold is lost. When the cluster object is closed, it waits a moment
        for the block to end, before others get what it held.
        """

    def body_ended(self) -> None:
        """That block has ended, in whatever way."""

    def block_begins(self) -> None:
        """This thread begins a block that nobody can cancel. If the hold's session is lost, its calls raise ``LockLost`` until the block ends."""

    def block_ended(self) -> None:
        """That block has ended, in whatever way."""

    def leaving(self) -> Work:
        """For the time between the end of a block and that of its hold: a ``close`` meanwhile waits until this has ``ended()``."""


@dataclass(frozen=True, slots=True)
class RaftStanding:
    """``leads``: the replica in use is the Raft leader. ``changed`` is set when that may have changed: ask again then."""

    leads: bool
    changed: bridge.SignalState


@dataclass(frozen=True, slots=True)
class Recall:
    """How others take a hold away: its holder is told first, and the next one gets it when the holder has given it back (SAFETY 46).

    ``listen(known)`` makes a command that waits until a hold of this session is to be given back whose token is not in ``known``; its
    answer has the tokens of all such holds. One command waits for all holds of its kind. ``give_back`` is sent once this process considers
    the hold lost.
    """

    token: int
    listen: Callable[[tuple[int, ...]], Command[tuple[int, ...]]]
    give_back: Command[None]


class _TenureMaker(Protocol):
    def whoami(self) -> Owner:
        """This process, with the peer id of the replica in use (empty while unknown): shown to others that wait."""

    def now(self) -> float:
        """CLOCK_BOOTTIME in seconds. For a tenure, take it *before* the command is submitted that starts it."""

    def place(self) -> tuple[str, bool]:
        """(peer id of the node whose data directory this process uses, "" if none; whether this process runs that node itself)."""

    def raft_standing(self) -> RaftStanding:
        """Does the replica in use lead Raft, as far as that is known now?"""

    def tenure(
        self, *, ttl: float | None, started: float, renewal: Command[Any] | None, recall: Recall | None = None
    ) -> Tenure:
        """A tenure. ``ttl`` None: as long as the session. Otherwise ``ttl`` from ``started`` on, and again with each
        answered ``renewal``.

        ``recall``: set if others may take the hold away.
        """

    def begin_work(self) -> Work:
        """This process has begun something that it will report. When the cluster object is closed, its session lasts until ``ended`` was called
        for this, for some seconds at most.
        """

    def submit_soon(self, command: Command[Any]) -> None:
        """Pass ``command`` to the engine without waiting. The engine sends it until the cluster has taken it or the session ends.

        In order: whatever this process submits or asks afterwards finds it done.
        """


@dataclass(frozen=True, slots=True)
class Reminder:
    """For a wait of more than ``after`` seconds: a query is sent, and ``tell`` is called with its answer.

    ``ask(session)`` makes the query, given the session's id. ``tell`` runs on a thread of its own, never after the wait has ended. It returns
    a sentence for the log, to which the number of other callers that wait is added; or None, if there is nothing to say.

    However many callers of a process wait, it asks one question at a time. Those that wait for the same ``what`` are told of together.
    """

    ask: Callable[[int], Query[Any]]
    tell: Callable[[Any], object]
    after: float
    what: str = ""


class AsyncHolder(AsyncSubmitter, _TenureMaker, Protocol):
    """A submitter that can also keep holds."""

    async def submit(
        self, command: Command[R], *, timeout: float | None = None, reminder: Reminder | None = None
    ) -> R: ...

    @overload
    def background(self, kind: type[AsyncW], *, create: Literal[True] = True) -> AsyncW: ...
    @overload
    def background(self, kind: type[AsyncW], *, create: bool) -> AsyncW | None: ...


class Holder(Submitter, _TenureMaker, Protocol):
    """The sync version of ``AsyncHolder``."""

    def submit(self, command: Command[R], *, timeout: float | None = None, reminder: Reminder | None = None) -> R: ...

    @overload
    def background(self, kind: type[W], *, create: Literal[True] = True) -> W: ...
    @overload
    def background(self, kind: type[W], *, create: bool) -> W | None: ...


class _BackgroundWork:
    def on_closing(self) -> None:
        """Stop taking new work. This is called when ``close()`` begins, while commands can still be submitted.

        It must not block, so use ``holder.submit_soon``. Work under ``holder.begin_work()`` then gets time to finish.
        """

    def on_stop(self) -> None:
        """Stop whatever runs outside ``tasks``. This is called just before the session ends, and must not block."""


class AsyncBackgroundWork(_BackgroundWork):
    """The base class of work that starts and stops with a cluster object, as the functions of ``cluster.cron`` do.

    ``cluster.background(MyWork)`` returns the one instance that the cluster object has of a subclass. Override
    ``on_start`` and run long work with ``self.tasks.start(function)``. Closing the cluster object cancels those tasks and
    waits for them. Threads cannot be cancelled, so in the sync version they must check ``tasks.is_closed``.

    Each hook is called at most once for each start of the cluster object, and each start has new ``tasks``.
    ``on_closing`` and ``on_stop`` may be called although ``on_start`` has not completed. Their exceptions are logged, and
    the close goes on. If the interpreter exits without a ``close()``, they are not called.
    """

    def __init__(self, holder: AsyncHolder) -> None:
        self.holder = holder
        self.tasks = AsyncTasks()

    async def on_start(self) -> None:
        """Begin the work. This is called once the cluster object can serve, and an exception fails its ``start()``.

        If the cluster object is running already, ``cluster.background`` starts this as a task. An exception is then
        logged, and ``await work.tasks.settled()`` waits until the start is over.
        """

    async def wait_stopped(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for the stopped work to end. This is called after the session has ended."""
        await self.tasks.wait(timeout)


class BackgroundWork(_BackgroundWork):
    """The sync version of ``AsyncBackgroundWork``, whose ``tasks`` are threads."""

    def __init__(self, holder: Holder) -> None:
        self.holder = holder
        self.tasks = Tasks()

    def on_start(self) -> None:
        """Begin the work. This is called once the cluster object can serve, and an exception fails its ``start()``.

        If the cluster object is running already, ``cluster.background`` calls this and raises its exception.
        """

    def wait_stopped(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for the stopped work to end. This is called after the session has ended."""
        self.tasks.wait(timeout)


class _Signal:
    """Off at first; once set, it stays set."""

    def __init__(self, state: bridge.SignalState) -> None:
        self._state = state

    def is_set(self) -> bool:
        self._state.must_be_own()
        return self._state.is_set

    def add_callback(self, call: Callable[[], object]) -> None:
        """Run ``call`` once when the signal is set, or at once if it is set already. It runs on a thread of its own,
        never on the engine's.
        """
        check_callback(call, "call", ())
        self._state.add_callback(call)


class AsyncSignal(_Signal):
    """A signal that is awaited in asyncio or trio."""

    async def wait(self, timeout: float | None = None) -> bool:
        """True once it is set; False if ``timeout`` ran out first."""
        return await self._state.wait(check_patience(timeout))


class Signal(_Signal):
    """The sync version of ``AsyncSignal``."""

    def wait(self, timeout: float | None = None) -> bool:
        """True once it is set; False if ``timeout`` ran out first."""
        return self._state.wait_blocking(check_patience(timeout))


class AsyncWith:
    """A base class of what is entered with ``async with``: somebody who writes ``with`` is told. Type checkers know it without this."""

    __slots__ = ()
    if not TYPE_CHECKING:

        def __enter__(self):
            raise TypeError(
                f"{type(self).__name__} is entered with `async with`, in a coroutine; for `with` there is tauraft.Cluster, and what it gives"
            )

        def __exit__(self, *exc):
            pass


class With:
    """The same for the sync versions."""

    __slots__ = ()
    if not TYPE_CHECKING:

        async def __aenter__(self):
            raise TypeError(
                f"{type(self).__name__} is entered with `with`; for `async with` there is tauraft.AsyncCluster, and what it gives"
            )

        async def __aexit__(self, *exc):
            pass


class _AsyncContext(Protocol):
    async def __aenter__(self) -> Self: ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None: ...


E = TypeVar("E", bound=_AsyncContext)


class AsyncOpening(AsyncWith, Generic[E]):
    """For methods whose result can be awaited or entered: ``await queue.claim()``, ``async with queue.claim() as job``."""

    def __init__(self, opening: Coroutine[Any, Any, E]) -> None:
        self._opening = opening
        self._entered: E | None = None

    def __await__(self) -> Generator[Any, None, E]:
        return self._opening.__await__()

    async def __aenter__(self) -> E:
        self._entered = await self._opening
        return await self._entered.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        assert self._entered is not None
        return await self._entered.__aexit__(kind, error, trace)


# The sync version is the result itself, which is ready when the call returns.
Opening: TypeAlias = Annotated[T, "opened"]


class AsyncOpen:
    """Makes an ``AsyncOpening``; the sync version returns the result unchanged."""

    @staticmethod
    def of(opening: Coroutine[Any, Any, E]) -> AsyncOpening[E]:
        return AsyncOpening(opening)


class Open:
    @staticmethod
    def of(opened: T) -> T:
        return opened


class _Watcher(Protocol):
    """What a watch needs of the cluster object that made it."""

    @property
    def is_forked(self) -> bool: ...
    def now(self) -> float: ...
    def close_watch(self, subscription: Subscription) -> None: ...


class _AsyncWatchOpener(_Watcher, Protocol):
    async def open_watch(self, request: WatchRequest) -> Subscription: ...


class _WatchOpener(_Watcher, Protocol):
    def open_watch(self, request: WatchRequest) -> Subscription: ...


class _Watch(Generic[R]):
    """What both kinds of watch share. ``translate`` makes any number of events of a frame or state."""

    def __init__(self, caller: Any, request: WatchRequest, translate: Callable[[Any], Iterable[R]]) -> None:
        self._caller = caller
        self._request = request
        self._translate = translate
        self._subscription: Subscription | None = None
        self._is_entered = False
        self._events: deque[R] = deque()  # of the last frame

    def _enter(self) -> None:
        if self._is_entered:
            raise errors.InvalidArgument("a watch is entered once; make a new one", option="watch")
        self._is_entered = True

    def _entered(self) -> Subscription:
        if self._subscription is None:
            raise errors.InvalidArgument("use `with` (`async with`) to begin the watch first", option="watch")
        if self._caller.is_forked:
            raise errors.ForkedProcess("this watch was begun before a fork; make a new one in the child")
        return self._subscription

    def _take(self, subscription: Subscription) -> Any:
        """The next event, or ``_NOTHING`` if there is none yet. Raises the error with which the watch ended."""
        events = self._events
        while True:
            try:
                return events.popleft()
            except IndexError:
                arrived = subscription.feed.take()
            if arrived is None:
                return _NOTHING
            events.extend(self._translate(decode_arrived(self._request.table, arrived)))

    def _leave(self) -> None:
        if self._subscription is not None:
            self._caller.close_watch(self._subscription)

    def _wait_timeout(self) -> errors.WaitTimeout:
        return errors.WaitTimeout("nothing came in time; the watch goes on")


class AsyncWatch(AsyncWith, _Watch[R]):
    """``async with cluster.kv.watch("k") as watch: async for event in watch``. The watch begins when it is entered.

    Several tasks may iterate over it; each event goes to one of them. Made by ``AsyncSubmitter.watch``.
    """

    _caller: _AsyncWatchOpener

    def map(self, translate: Callable[[R], Iterable[S]]) -> AsyncWatch[S]:
        """A new watch, not entered yet, of the events that ``translate`` makes of each item: any number."""
        before = self._translate
        return AsyncWatch(
            self._caller, self._request, lambda frame: (made for item in before(frame) for made in translate(item))
        )

    async def __aenter__(self) -> Self:
        self._enter()
        self._subscription = await self._caller.open_watch(self._request)
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._leave()

    async def next(self, timeout: float | None = None) -> R:
        """The next event. Raises ``WaitTimeout`` if none comes in time; the watch goes on."""
        import anyio.lowlevel

        wait_timeout = check_patience(timeout)
        subscription = self._entered()
        if not self._events:
            await anyio.lowlevel.checkpoint()  # lets other tasks run, even if events come faster than they are used
        give_up = None if wait_timeout is None else self._caller.now() + wait_timeout
        while True:
            found = self._take(subscription)
            if found is not _NOTHING:
                event: R = found
                return event
            left = None if give_up is None else give_up - self._caller.now()
            if left is not None and left <= 0:
                raise self._wait_timeout()
            await subscription.feed.wait(left)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        return await self.next()


class Watch(With, _Watch[R]):
    """The sync version: ``with cluster.kv.watch("k") as watch: for event in watch``. Threads may share it."""

    _caller: _WatchOpener

    def map(self, translate: Callable[[R], Iterable[S]]) -> Watch[S]:
        """A new watch, not entered yet, of the events that ``translate`` makes of each item: any number."""
        before = self._translate
        return Watch(
            self._caller, self._request, lambda frame: (made for item in before(frame) for made in translate(item))
        )

    def __enter__(self) -> Self:
        self._enter()
        self._subscription = self._caller.open_watch(self._request)
        return self

    def __exit__(self, *exc: object) -> None:
        self._leave()

    def next(self, timeout: float | None = None) -> R:
        """The next event. Raises ``WaitTimeout`` if none comes in time; the watch goes on."""
        wait_timeout = check_patience(timeout)
        subscription = self._entered()
        give_up = None if wait_timeout is None else self._caller.now() + wait_timeout
        while True:
            found = self._take(subscription)
            if found is not _NOTHING:
                event: R = found
                return event
            left = None if give_up is None else give_up - self._caller.now()
            if left is not None and left <= 0:
                raise self._wait_timeout()
            subscription.feed.wait_blocking(left)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        return self.next()


_NOTHING: Final[Any] = object()


# What a caller's own function returns: something to await, or the result at once.
AsyncReturned: TypeAlias = Awaitable[T]
Returned: TypeAlias = Annotated[T, "returned"]


class AsyncLossGuard:
    """Cancels the body of an ``async with`` when one of ``tenures`` is lost. ``was_cut``: it did so.

    If a body ends in another task than it began in, as in an async generator, nothing can cancel it.
    """

    def __init__(self, *tenures: Tenure) -> None:
        self._tenures = tenures
        self._scope: Any = None
        self._cancel: Callable[[], object] = lambda: None
        self._task = 0
        self.was_cut = False

    def __enter__(self) -> Self:
        import anyio

        self._scope = anyio.CancelScope()
        self._scope.__enter__()
        self._task = AsyncHere.scope()
        self._cancel = bridge.mailbox_here().caller_of(self._scope.cancel)
        for tenure in self._tenures:
            tenure.body_begins()
            tenure.state.add_hook(self._cancel)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        for tenure in self._tenures:
            tenure.body_ended()
        if AsyncHere.scope() != self._task:
            for tenure in self._tenures:
                tenure.state.remove_hook(self._cancel)
            return None
        swallowed = bool(self._scope.__exit__(kind, error, trace))
        self.was_cut = bool(self._scope.cancelled_caught)
        return swallowed


class LossGuard:
    """The sync version: a blocking body cannot be cancelled, so it must check by itself (``hold.check()``). If its session is lost, its calls
    on the cluster are refused.
    """

    was_cut = False

    def __init__(self, *tenures: Tenure) -> None:
        self._tenures = tenures

    def __enter__(self) -> Self:
        for tenure in self._tenures:
            tenure.block_begins()
        return self

    def __exit__(self, *exc: object) -> bool | None:
        for tenure in self._tenures:
            tenure.block_ended()
        return None


class AsyncHere:
    """Identifies the task that makes a call: for ``reentrant="task"``, to match the end of a ``with`` to its beginning,
    and to find deadlocks.
    """

    @staticmethod
    def scope() -> int:
        """The number of the running asyncio or trio task. No other task or thread of this process ever has it."""
        return bridge.task_number()


class Here:
    """The sync version: identifies the thread."""

    @staticmethod
    def scope() -> int:
        return bridge.thread_number()


def how_long_since(instant: datetime) -> str:
    """The time since ``instant``, for people, by this machine's wall clock: "7 s", "4 m", "3 h", "2 d"."""
    seconds = max(0, int((datetime.now(UTC) - instant).total_seconds()))
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


# ---- checks at the call ----


def as_bytes(value: object, option: str = "value") -> bytes:
    """Bytes as they are, text as UTF-8."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise errors.InvalidArgument(
                f"{option} cannot be encoded as UTF-8; nothing was sent", option=option
            ) from error
    raise TypeError(f"{option} must be bytes or str, not {type(value).__name__}")


def _seconds(value: object, option: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{option} must be a number of seconds, not {type(value).__name__}")
    try:
        seconds = float(value)
    except OverflowError:  # an int with hundreds of digits
        seconds = math.inf if value > 0 else -math.inf
    if math.isnan(seconds):
        raise errors.InvalidTimeout(f"{option} is not a number; nothing was sent", option=option)
    return seconds


def check_timeout(timeout: object) -> float | None:
    """Check the time-out of an operation that does not wait: None, or 0 < seconds <= 60."""
    if timeout is None:
        return None
    seconds = _seconds(timeout, "timeout")
    if not 0 < seconds <= MAX_TIMEOUT_S:
        raise errors.InvalidTimeout(
            f"timeout is {seconds:g} s; it must be over 0 and at most {MAX_TIMEOUT_S:g}; nothing was sent",
            option="timeout",
        )
    return seconds


def check_patience(timeout: object) -> float | None:
    """Check the time-out of a wait: None for ever, 0 not at all, otherwise seconds. More than ``MAX_DURATION_S`` also
    means for ever.
    """
    if timeout is None:
        return None
    seconds = _seconds(timeout, "timeout")
    if seconds < 0:
        raise errors.InvalidTimeout(
            f"timeout is {seconds:g} s; it must not be negative; nothing was sent", option="timeout"
        )
    return None if seconds > MAX_DURATION_S else seconds


def check_ttl(ttl: object, option: str = "ttl") -> float | None:
    """Check a ttl: None, or a duration over 0 that the cluster can count."""
    if ttl is None:
        return None
    seconds = _seconds(ttl, option)
    if not 0 < seconds <= MAX_DURATION_S:
        raise errors.InvalidArgument(f"{option} is {seconds:g} s; it must be over 0; nothing was sent", option=option)
    return seconds
