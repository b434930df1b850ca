"""The API for writing a plugin's client-side classes, called *handles*.

A handle wraps a cluster or client object (an ``AsyncSubmitter``), through which it sends commands, watches tables and
runs background work. If it awaits only what this module and ``tauraft.holds`` offer, it works in any event loop, and
``tauraft twin`` can generate its sync version.

A handle that acquires locks or similar *holds* takes an ``AsyncHolder`` instead, and builds on ``tauraft.holds``.
``AsyncHolder.tenure`` renews a hold in the background. If the renewals fail, it marks the hold as lost before the
cluster expires the hold (SAFETY 2, 17). ``AsyncBackgroundWork`` is for work that starts and stops with the cluster
object.

``submitter.watch(TABLE, low="a/", high="a0")`` follows the rows in a range of keys. It yields a ``Frame`` for each
command, with the rows that it changed, or a ``State`` with all current rows if changes were missed. ``map`` converts
these to the handle's own events:

    def leaders(self) -> AsyncWatch[Leader | None]:
        return self._cluster.watch(TERMS, key=self.name, with_state=True).map(_leaders_of)

The ``check_`` functions validate arguments before anything is sent. They raise ``TypeError`` for a wrong type, and
``InvalidArgument`` for a wrong value. Those for durations accept seconds or a ``timedelta``, and return seconds.

``engine.bridge`` and ``facade.caller`` pass the commands to tauraft's background thread. The bundled handles are in
``tauraft_primitives``.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    Generic,
    Literal,
    Protocol,
    Self,
    TypeAlias,
    TypeVar,
    cast,
    overload,
)

from tauraft import errors
from tauraft.client.watch import Frame, RowChange, State, Subscription, WatchRequest, decode_arrived
from tauraft.engine import bridge
from tauraft.engine.background import AsyncCalls, AsyncTasks, Calls, Tasks, check_callback, must_have_run
from tauraft.engine.bridge import Work
from tauraft.engine.failures import in_words
from tauraft.engine.ownership import Acquisitions, RemembersCaller
from tauraft.engine.supervisor import Supervisor
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import check_name
from tauraft.fsm.payloads import decode_part, encode_part
from tauraft.fsm.uncollected import never_collect
from tauraft.limits import MAX_DURATION_S
from tauraft.types import Consistency, Owner, as_seconds
from tauraft.user_input import clean as clean_text, seconds as parse_seconds

if TYPE_CHECKING:
    from types import TracebackType

__all__ = [
    "AsyncBackgroundWork", "AsyncCalls", "AsyncHere", "AsyncHolder", "AsyncLossGuard", "AsyncOpen", "AsyncOpening",
    "AsyncReturned", "AsyncSignal", "AsyncSubmitter", "AsyncTasks", "AsyncWatch", "AsyncWith", "BackgroundWork",
    "Calls", "Frame", "Here", "Holder", "LossGuard", "MAX_TIMEOUT_S", "Open", "Opening", "RaftStanding", "Recall",
    "Reminder", "Returned", "RowChange", "Signal", "State", "Submitter", "TableName", "Tasks", "Tenure", "Watch",
    "With", "Work", "as_bytes", "as_seconds", "check_callback", "check_name", "check_patience", "check_timeout", "check_ttl",
    "clean_text", "decode_part", "encode_part", "how_long_since", "in_words", "must_have_run", "never_collect",
    "parse_seconds", "Acquisitions", "Supervisor",
]  # fmt: skip

R = TypeVar("R")
S = TypeVar("S")
K = TypeVar("K")
V = TypeVar("V")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
AsyncW = TypeVar("AsyncW", bound="AsyncBackgroundWork")
W = TypeVar("W", bound="BackgroundWork")

MAX_TIMEOUT_S: Final = 60.0


class AsyncSubmitter(Protocol):
    """The object through which a handle sends commands: any ``AsyncCluster`` or ``AsyncClient``."""

    async def submit(self, command: Command[R], *, timeout: float | timedelta | None = None) -> R:
        """Run ``command`` exactly once and return its answer.

        If ``timeout`` expires while the command is waiting, for example for a lock, the command is cancelled and
        ``WaitTimeout`` is raised. For other commands a timeout raises ``Unavailable``, whose ``outcome`` says whether
        the command may have taken effect.
        """

    async def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | timedelta | None = None
    ) -> R:
        """Run a read-only query.

        With ``consistency="stale"``, the connected replica answers from its local state, which may be out of date.
        """

    @overload
    async def transaction(self, a: Command[A], /, *, timeout: float | timedelta | None = None) -> tuple[A]: ...
    @overload
    async def transaction(
        self, a: Command[A], b: Command[B], /, *, timeout: float | timedelta | None = None
    ) -> tuple[A, B]: ...
    @overload
    async def transaction(
        self, a: Command[A], b: Command[B], c: Command[C], /, *, timeout: float | timedelta | None = None
    ) -> tuple[A, B, C]: ...
    @overload
    async def transaction(
        self, *commands: Command[Any], timeout: float | timedelta | None = None
    ) -> tuple[Any, ...]: ...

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
        """Watch the rows of ``table``: the row with one ``key``, or those with ``low`` <= key < ``high``.

        If ``low`` or ``high`` is None, the range is open on that side.

        The watch yields the changes from the moment it is entered, or all changes after ``since_revision``. With
        ``with_state``, it first yields the current rows as a ``State``. No change is skipped or repeated, even after a
        reconnection. If some changes are no longer available, it yields a ``State`` instead.
        """


class Submitter(Protocol):
    """The sync version of ``AsyncSubmitter``: any ``Cluster`` or ``Client``."""

    def submit(self, command: Command[R], *, timeout: float | timedelta | None = None) -> R:
        """Run ``command`` exactly once and return its answer. See ``AsyncSubmitter.submit``."""

    def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | timedelta | None = None
    ) -> R:
        """Run a read-only query.

        With ``consistency="stale"``, the connected replica answers from its local state, which may be out of date.
        """

    @overload
    def transaction(self, a: Command[A], /, *, timeout: float | timedelta | None = None) -> tuple[A]: ...
    @overload
    def transaction(
        self, a: Command[A], b: Command[B], /, *, timeout: float | timedelta | None = None
    ) -> tuple[A, B]: ...
    @overload
    def transaction(
        self, a: Command[A], b: Command[B], c: Command[C], /, *, timeout: float | timedelta | None = None
    ) -> tuple[A, B, C]: ...
    @overload
    def transaction(self, *commands: Command[Any], timeout: float | timedelta | None = None) -> tuple[Any, ...]: ...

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
        """Watch the rows of ``table``: the row with one ``key``, or those with ``low`` <= key < ``high``.

        If ``low`` or ``high`` is None, the range is open on that side.

        The watch yields the changes from the moment it is entered, or all changes after ``since_revision``. With
        ``with_state``, it first yields the current rows as a ``State``. No change is skipped or repeated, even after a
        reconnection. If some changes are no longer available, it yields a ``State`` instead.
        """


class Tenure(Protocol):
    """Tracks until when this process may rely on a lock or other hold.

    Any thread can check it, without contacting the cluster.
    """

    @property
    def deadline(self) -> float:
        """The time at which this process considers the hold lost, in seconds of CLOCK_BOOTTIME.

        It is never later than the time at which the cluster expires the hold.
        """

    def remaining(self) -> float:
        """Return the seconds until this process must consider the hold lost. Zero or less means that it is lost.

        Raises ``ForkedProcess`` in a forked child.
        """

    @property
    def is_lost(self) -> bool:
        """Whether the hold is lost. This reads the clock, so it is correct even right after the process was suspended.

        Raises ``ForkedProcess`` in a forked child.
        """

    @property
    def state(self) -> bridge.SignalState:
        """A thread-safe flag that is set when the hold is lost, for example when a lock expires.

        Releasing the hold normally does not set the flag. The signal ``hold.lost`` is a wrapper around this flag.
        """

    def restart(self, *, ttl: float | timedelta, started: float) -> None:
        """Give the hold a new TTL, counted from ``started``, after the cluster has extended it.

        This has no effect on a hold that is already lost.
        """

    def renew_by(self, renewal: Command[Any]) -> None:
        """Start renewing the hold periodically by sending the command ``renewal``.

        The hold is marked as lost if the cluster refuses a renewal or answers it with an empty tuple.
        """

    def end(self) -> None:
        """Record that the hold was released. It is no longer renewed, and can no longer be lost."""

    def end_by(
        self, command: Command[Any], *, what: str, overtaken_by: Collection[type[Command[Any]]]
    ) -> bridge.SignalState:
        """Call ``end()``, and submit ``command`` without waiting. The command must be one that never blocks.

        The command must name the hold by its token, because it is repeated in the next session if this one is lost.

        The cluster object sends no further command until ``command`` is answered, except renewals and commands of the
        classes in ``overtaken_by``. Those can share its log entry, but may also take effect before it (SAFETY 78).

        The returned flag is set when the command is answered or given up. Unless the command has succeeded, a
        warning is logged, which calls it ``what``.
        """

    def when_applied(self, command: Command[Any], applied: Callable[[], object]) -> None:
        """Register a callback for the case that the application itself submits ``command`` while this hold is active.

        For example, the application may release a lock as part of a transaction, and the callback lets the lock's
        handle notice. ``applied`` runs in the submitting thread after the command succeeds, and must neither block nor
        raise. Calling this method again replaces the callback.
        """

    def lose(self) -> None:
        """Mark the hold as lost now, even before its deadline, so that the code that relies on it stops."""

    def lose_when(self, command: Command[Any]) -> None:
        """Mark the hold as lost as soon as the cluster answers or refuses ``command``.

        This method submits ``command``, which should be one that blocks in the cluster until the hold is revoked. The
        command is cancelled if the hold is released first.
        """

    def return_by(self, command: Callable[[], Command[A]], returned: Callable[[A, float], object]) -> None:
        """Arrange to acquire this hold again if the session is lost before the hold has been released.

        Once a new session is open, ``command()`` is called to build the acquire command, which is then submitted.
        ``returned(answer, started)`` receives the answer, and the time from which the new ttl counts. It should start
        tracking the new grant. Both callbacks run on tauraft's background thread, and must neither block nor raise.
        """

    def body_begins(self) -> None:
        """Record that an async ``with`` block has started that will be cancelled if this hold is lost.

        Closing the cluster object waits briefly for the block to end before it releases the hold.
        """

    def body_ended(self) -> None:
        """Record that the block passed to ``body_begins`` has ended, whether normally or by an exception."""

    def block_begins(self) -> None:
        """Record that this thread has entered a synchronous ``with`` block, such as ``with lock:``.

        tauraft cannot interrupt a thread when the session is lost. To stop the work, it makes every call that this
        thread sends to the cluster raise ``LockLost``, from the loss until the end of the block.
        """

    def block_ended(self) -> None:
        """Record that the block reported to ``block_begins`` has ended, whether normally or by an exception."""

    def leaving(self) -> Work:
        """Mark the hold as being released, so that a concurrent ``close()`` waits for the release.

        Call this when the ``with`` block exits. It returns a ``Work`` object, and ``close()`` waits until you call that
        object's ``ended()``.
        """


@dataclass(frozen=True, slots=True)
class RaftStanding:
    """Whether the connected replica is the Raft leader. The signal ``changed`` is set when that may have changed."""

    leads: bool
    changed: bridge.SignalState


@dataclass(frozen=True, slots=True)
class Recall:
    """Describes how a client learns that a hold, such as a lock, is being revoked, and how it responds (SAFETY 46).

    - ``token`` is the hold's fencing token.
    - ``listen(known)`` builds a long-polling command, which returns the tokens of all the session's holds that are
      being revoked. The command waits until one of those tokens is not in ``known``.
    - ``give_back`` is the command that lets the next waiter acquire the hold. When the long poll returns ``token``, the
      client marks the hold as lost and sends ``give_back``.

    All holds with the same ``listen`` function share one long-polling command, which keeps waiting even after the holds
    are released.
    """

    token: int
    listen: Callable[[tuple[int, ...]], Command[tuple[int, ...]]]
    give_back: Command[None]


class _TenureMaker(Protocol):
    def whoami(self) -> Owner:
        """Return this process's identity, as other clients see it in a lock's holder or waiters.

        Its ``peer_id`` is that of the connected replica, or empty if that is unknown.
        """

    def now(self) -> float:
        """Return the current time in seconds, on the clock that measures each hold's ttl (CLOCK_BOOTTIME).

        To get the ``started`` argument of ``tenure``, call this *before* submitting the command that acquires the hold.
        """

    def place(self) -> tuple[str, bool]:
        """Return the peer id of the local node, and whether this process runs that node.

        The second value is False if this process uses a node that another process on this machine runs. The peer id is
        empty if there is no local node.
        """

    def raft_standing(self) -> RaftStanding:
        """Return whether the connected replica is the Raft leader, as far as this process knows."""

    def tenure(
        self,
        *,
        ttl: float | timedelta | None,
        started: float,
        renewal: Command[Any] | None,
        recall: Recall | None = None,
    ) -> Tenure:
        """Start tracking a lock or other hold that the cluster has just granted.

        With ``ttl=None``, the hold lasts as long as the session. Otherwise it lasts ``ttl`` seconds from ``started``,
        and the command ``renewal`` is sent periodically to extend it.

        If the cluster can revoke the hold, as it does when a lock is broken, pass a ``Recall`` object as ``recall``. It
        defines the commands with which this process learns of the revocation and responds.
        """

    def begin_work(self) -> Work:
        """Record that this process has begun work whose result it will submit.

        Call ``ended()`` on the returned object when the work is done. Until then, a graceful close keeps the session
        open, for at most the timeout of the close.
        """

    def submit_soon(self, command: Command[Any]) -> None:
        """Submit ``command`` without waiting. The engine resends it until the cluster accepts it or the session ends.

        Later linearizable queries of this cluster object wait for the command's answer. Later commands do not, and can
        take effect first, for example after a change of leader. This includes the release of a lock, so use ``submit``
        if the order matters. ``close()`` waits up to 2 s for the command to be applied.
        """


@dataclass(frozen=True, slots=True)
class Reminder:
    """Describes the log message to write when a command has waited for more than ``after`` seconds.

    ``ask(session_id)`` builds a query, for example for the holder of a lock. ``tell`` turns the query's answer into the
    message, or returns None to log nothing. ``tell`` runs in a separate thread, and never after the wait has ended.

    A process sends one such query at a time. If several callers wait for the same resource (``what``), one message is
    logged, and it says how many are waiting.
    """

    ask: Callable[[int], Query[Any]]
    tell: Callable[[Any], object]
    after: float | timedelta
    what: str = ""


class HoldReminder(Reminder):
    """The reminder of ``acquire_hold``. If the caller is in no queue, it reports a restored cluster's hold-off."""

    __slots__ = ()


class AsyncHolder(AsyncSubmitter, _TenureMaker, Protocol):
    """A submitter that can also track holds and run background work. Every cluster and client object is one."""

    async def submit(
        self, command: Command[R], *, timeout: float | timedelta | None = None, reminder: Reminder | None = None
    ) -> R: ...

    @overload
    def background(self, kind: type[AsyncW], *, create: Literal[True] = True) -> AsyncW: ...
    @overload
    def background(self, kind: type[AsyncW], *, create: bool) -> AsyncW | None: ...


class Holder(Submitter, _TenureMaker, Protocol):
    """The sync version of ``AsyncHolder``."""

    def submit(
        self, command: Command[R], *, timeout: float | timedelta | None = None, reminder: Reminder | None = None
    ) -> R: ...

    @overload
    def background(self, kind: type[W], *, create: Literal[True] = True) -> W: ...
    @overload
    def background(self, kind: type[W], *, create: bool) -> W | None: ...


class _BackgroundWork:
    def on_closing(self) -> None:
        """Stop taking new work. This is called when ``close()`` begins, while commands can still be submitted.

        This method must not block, so submit commands with ``holder.submit_soon``. Afterwards, the close waits for work
        that was registered with ``holder.begin_work()``.
        """

    def on_stop(self) -> None:
        """Stop any work that was not started through ``self.tasks``.

        This is called just before the session ends, and must not block.
        """


class AsyncBackgroundWork(_BackgroundWork):
    """The base class of work that starts and stops with a cluster object, as the functions of ``cluster.cron`` do.

    ``cluster.background(MyWork)`` returns the cluster object's single instance of the subclass ``MyWork``. Override
    ``on_start`` and run long work with ``self.tasks.start(function)``. Closing the cluster object cancels those tasks
    and waits for them. Threads cannot be cancelled, so in the sync version they must check ``tasks.is_closed``.

    To clean up when the cluster object closes, override ``on_closing`` or ``on_stop``. These two methods may be called
    even if ``on_start`` has not completed. If they raise, the exception is logged and the close continues. If the
    process exits without a ``close()``, they are called in the exiting thread, outside the event loop, and
    ``wait_stopped`` is not called.

    A cluster object can be closed and started again. Each start gets new ``tasks``, and calls ``on_start``,
    ``on_closing`` and ``on_stop`` at most once each.
    """

    def __init__(self, holder: AsyncHolder) -> None:
        self.holder = holder
        self.tasks = AsyncTasks()

    async def on_start(self) -> None:
        """Start the background work. This is called once the cluster object is ready.

        An exception here makes ``cluster.start()`` fail.

        If the work is created by ``cluster.background(...)`` after the cluster object has started, this method runs in
        a separate task. An exception is then logged instead of raised. ``await work.tasks.settled()`` waits for that
        task.
        """

    async def wait_stopped(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for ``tasks`` to finish.

        This is called during a close, after the tasks have been told to stop and the session has ended.
        """
        await self.tasks.wait(timeout)


class BackgroundWork(_BackgroundWork):
    """Runs threads that start and stop with the cluster object. This is the sync version of ``AsyncBackgroundWork``.

    Override ``on_start``, and call ``self.tasks.start(function)`` there to run a function in a thread. Threads cannot
    be cancelled, so the function must return when ``self.tasks.is_closed`` becomes true.

    ``self.holder`` sends your commands to the cluster. It can also make a graceful close wait while a thread is busy:
    call ``work = self.holder.begin_work()`` first, and ``work.ended()`` when the thread is done.

    Closing the cluster object calls ``on_closing``, tells the threads to stop, calls ``on_stop``, ends the session, and
    finally calls ``wait_stopped``. If one of your methods raises during the close, the exception is logged. The
    same happens if the process exits without a ``close()``, except that ``wait_stopped`` is not called.
    """

    def __init__(self, holder: Holder) -> None:
        self.holder = holder
        self.tasks = Tasks()

    def on_start(self) -> None:
        """Start the background work. This is called once the cluster object is ready.

        An exception here makes ``cluster.start()`` fail. If the work is created by ``cluster.background(...)`` after
        the cluster object has started, that call raises the exception.
        """

    def wait_stopped(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for ``tasks`` to finish.

        This is called during a close, after the tasks have been told to stop and the session has ended.
        """
        self.tasks.wait(timeout)


class _Signal:
    """A flag that is clear at first, and stays set once it is set."""

    def __init__(self, state: bridge.SignalState) -> None:
        self._state = state

    def is_set(self) -> bool:
        """Return whether the signal is set."""
        self._state.must_be_own()
        return self._state.is_set

    def add_callback(self, call: Callable[[], object]) -> None:
        """Run ``call`` once when the signal is set, or now if it already is. It runs on a thread of its own."""
        check_callback(call, "call", ())
        self._state.add_callback(call)


class AsyncSignal(_Signal):
    """A signal that is awaited in asyncio or trio."""

    async def wait(self, timeout: float | timedelta | None = None) -> bool:
        """Wait until the signal is set and return True, or return False when ``timeout`` expires."""
        return await self._state.wait(check_patience(timeout))


class Signal(_Signal):
    """The sync version of ``AsyncSignal``."""

    def wait(self, timeout: float | timedelta | None = None) -> bool:
        """Wait until the signal is set and return True, or return False when ``timeout`` expires."""
        return self._state.wait_blocking(check_patience(timeout))


class AsyncWith:
    """A base class for async context managers. It raises a helpful error when one is used in a plain ``with``."""

    __slots__ = ()
    if not TYPE_CHECKING:

        def __enter__(self):
            raise TypeError(
                f"{type(self).__name__} needs `async with`; to use a plain `with`, get it from tauraft.Cluster instead"
            )

        def __exit__(self, *exc):
            pass


class With:
    """A base class for sync context managers. It raises a helpful error when one is used in ``async with``."""

    __slots__ = ()
    if not TYPE_CHECKING:

        async def __aenter__(self):
            raise TypeError(
                f"{type(self).__name__} needs a plain `with`; to use `async with`, get it from tauraft.AsyncCluster instead"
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
    """A result that can be awaited or entered, as in ``await queue.claim()`` and ``async with queue.claim() as job``."""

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
    """Wraps a coroutine so that its result can be awaited or used in ``async with``.

    The sync counterpart, ``Open``, returns its argument unchanged.
    """

    @staticmethod
    def of(opening: Coroutine[Any, Any, E]) -> AsyncOpening[E]:
        return AsyncOpening(opening)


class Open:
    @staticmethod
    def of(opened: T) -> T:
        return opened


class _Watcher(Protocol):
    """The methods of a cluster object that a watch calls."""

    @property
    def is_forked(self) -> bool: ...
    def now(self) -> float: ...
    def close_watch(self, subscription: Subscription) -> None: ...


class _AsyncWatchOpener(_Watcher, Protocol):
    async def open_watch(self, request: WatchRequest) -> Subscription: ...


class _WatchOpener(_Watcher, Protocol):
    def open_watch(self, request: WatchRequest) -> Subscription: ...


class _Watch(Generic[R]):
    """The common base of ``AsyncWatch`` and ``Watch``.

    ``translate`` converts each received change into a list of events.
    """

    def __init__(self, caller: Any, request: WatchRequest, translate: Callable[[Any], Iterable[R]]) -> None:
        self._caller = caller
        self._request = request
        self._translate = translate
        self._subscription: Subscription | None = None
        self._is_entered = False
        self._events: deque[R] = deque()  # the undelivered events of the last frame

    @property
    def is_cut_off(self) -> bool:
        """Whether the watch has lost contact with the cluster's leader, and may be missing recent changes.

        This becomes True 4 to 7 s after contact is lost. The watch keeps reconnecting, and then delivers all the
        changes that it missed.
        """
        return self._entered().is_cut_off

    def _enter(self) -> None:
        if self._is_entered:
            raise errors.InvalidArgument("a watch can be entered only once; create a new one", option="watch")
        self._is_entered = True

    def _entered(self) -> Subscription:
        if self._subscription is None:
            raise errors.InvalidArgument(
                "the watch is not started; enter it with `with` or `async with` first", option="watch"
            )
        if self._caller.is_forked:
            raise errors.ForkedProcess("this watch was started before a fork; make a new one in the child")
        return self._subscription

    def _take(self, subscription: Subscription) -> Any:
        """Return the next event, or ``_NOTHING`` if there is none yet. Raise the error that ended the watch, if any."""
        events = self._events
        while True:
            try:
                return events.popleft()
            except IndexError:
                arrived = subscription.feed.take()
            if arrived is None:
                if self._request.requires_leader and subscription.is_cut_off:
                    raise errors.NoLeader(
                        f"{_CUT_OFF}. Once a leader can be reached, the watch delivers the changes that it missed"
                    )
                return _NOTHING
            events.extend(self._translate(decode_arrived(self._request.table, arrived)))

    def _leave(self) -> None:
        if self._subscription is not None:
            self._caller.close_watch(self._subscription)

    def _wait_timeout(self) -> errors.WaitTimeout:
        if self.is_cut_off:
            return errors.WaitTimeout(f"no event arrived in time, and {_CUT_OFF}; it keeps trying to reach a leader")
        return errors.WaitTimeout("no event arrived in time; the watch continues")


class AsyncWatch(AsyncWith, _Watch[R]):
    """A stream of events that ``AsyncSubmitter.watch`` returns. The stream starts when its ``async with`` is entered.

        async with cluster.kv.watch("k") as watch:
            async for event in watch:
                ...

    Several tasks may iterate over one watch. Each event goes to one of them.
    """

    _caller: _AsyncWatchOpener

    def map(self, translate: Callable[[R], Iterable[S]]) -> AsyncWatch[S]:
        """Return a copy of this watch whose events are converted by ``translate``. The copy has not started yet.

        ``translate`` takes one event, and returns any number of events to yield in its place.
        """
        before = self._translate
        return AsyncWatch(
            self._caller, self._request, lambda frame: (made for item in before(frame) for made in translate(item))
        )

    def require_leader(self) -> AsyncWatch[R]:
        """Return a new, unstarted watch that raises ``NoLeader`` instead of waiting when it cannot reach a leader.

        Events that have already arrived are yielded first. The watch remains usable after the error, and continues
        without a gap when the cluster can be reached again.
        """
        return AsyncWatch(self._caller, replace(self._request, requires_leader=True), self._translate)

    async def __aenter__(self) -> Self:
        self._enter()
        self._subscription = await self._caller.open_watch(self._request)
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._leave()

    async def next(self, timeout: float | timedelta | None = None) -> R:
        """Return the next event. If none arrives in time, raise ``WaitTimeout``; the watch remains usable."""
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
    """The sync version of ``AsyncWatch``, which threads may share.

    with cluster.kv.watch("k") as watch:
        for event in watch:
            ...
    """

    _caller: _WatchOpener

    def map(self, translate: Callable[[R], Iterable[S]]) -> Watch[S]:
        """Return a copy of this watch whose events are converted by ``translate``. The copy has not started yet.

        ``translate`` takes one event, and returns any number of events to yield in its place.
        """
        before = self._translate
        return Watch(
            self._caller, self._request, lambda frame: (made for item in before(frame) for made in translate(item))
        )

    def require_leader(self) -> Watch[R]:
        """Return a new, unstarted watch that raises ``NoLeader`` instead of waiting when it cannot reach a leader.

        Events that have already arrived are yielded first. The watch remains usable after the error, and continues
        without a gap when the cluster can be reached again.
        """
        return Watch(self._caller, replace(self._request, requires_leader=True), self._translate)

    def __enter__(self) -> Self:
        self._enter()
        self._subscription = self._caller.open_watch(self._request)
        return self

    def __exit__(self, *exc: object) -> None:
        self._leave()

    def next(self, timeout: float | timedelta | None = None) -> R:
        """Return the next event. If none arrives in time, raise ``WaitTimeout``; the watch remains usable."""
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
_CUT_OFF: Final = "the watch is cut off from the cluster, so it may be missing changes"


# The return type of a user's function: an awaitable in async code, and the plain result in sync code.
AsyncReturned: TypeAlias = Awaitable[T]
Returned: TypeAlias = Annotated[T, "returned"]


class AsyncLossGuard:
    """Cancels the body of its ``with`` block when one of the holds in ``tenures`` is lost, and then sets ``was_cut``.

    A block that moves to another task, as can happen in an async generator, cannot be cancelled.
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
    """The sync version of ``AsyncLossGuard``.

    Sync code cannot be cancelled, so the body of the ``with`` block must call ``hold.check()`` itself. If the session
    is lost, any call from the body to the cluster raises ``LockLost``.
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
    """Identifies the calling task.

    Handles need this for reentrant holds, for deadlock detection, and to pair each exit from a ``with`` block with its
    entry.
    """

    @staticmethod
    def scope() -> int:
        """Return a number that identifies the running asyncio or trio task uniquely within this process.

        Outside a task, as in ``on_stop`` when the process exits, the number identifies the thread.
        """
        return bridge.scope_here()

    @staticmethod
    def remembers_caller(method: F) -> F:
        """Decorate an async method so that ``Acquisitions`` knows which task called it.

        This matters when the coroutine runs in a different task, as it does with ``asyncio.gather``.
        """
        return cast(F, RemembersCaller(method))

    @staticmethod
    async def raise_if_cancelled() -> None:
        """Raise the cancellation exception if this task is already cancelled.

        This avoids sending a command that would have to be withdrawn at once.
        """
        await bridge.raise_if_cancelled()


class Here:
    """The sync version of ``AsyncHere``, which identifies the calling thread."""

    @staticmethod
    def scope() -> int:
        return bridge.thread_number()

    @staticmethod
    def remembers_caller(method: F) -> F:
        """Return ``method`` unchanged. This decorator exists so that generated sync code can mirror the async code.

        The async version records which task called a method, because the coroutine may run in another task. A sync
        method always runs in its caller's thread, so there is nothing to record.
        """
        return method

    @staticmethod
    def raise_if_cancelled() -> None:
        """Do nothing, because a thread cannot be cancelled."""


def how_long_since(instant: datetime) -> str:
    """Format the time since ``instant`` by this machine's wall clock, as "7 s", "4 m", "3 h" or "2 d"."""
    seconds = max(0, int((datetime.now(UTC) - instant).total_seconds()))
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


# ---- argument checks ----


def as_bytes(value: object, option: str = "value") -> bytes:
    """Return bytes unchanged, and text encoded as UTF-8. ``option`` names the argument in errors."""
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
        if isinstance(value, timedelta):
            return as_seconds(value)
        raise TypeError(f"{option} must be a number of seconds or a timedelta, not {type(value).__name__}")
    try:
        seconds = float(value)
    except OverflowError:  # an int with hundreds of digits
        seconds = math.inf if value > 0 else -math.inf
    if math.isnan(seconds):
        raise errors.InvalidTimeout(f"{option} must be a number, got NaN; nothing was sent", option=option)
    return seconds


def check_timeout(timeout: object) -> float | None:
    """Validate how long a call may take to get the cluster's answer, and return that timeout in seconds.

    It must be None, or over 0 and at most 60 seconds. For a call that waits in a queue, such as acquiring a lock, use
    ``check_patience`` instead.
    """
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
    """Validate and return the timeout of a wait, in seconds.

    Zero means not to wait. None, or more than ``MAX_DURATION_S``, means to wait forever.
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
    """Validate and return a ttl: None, or over 0 and at most ``MAX_DURATION_S`` seconds."""
    if ttl is None:
        return None
    seconds = _seconds(ttl, option)
    if not 0 < seconds <= MAX_DURATION_S:
        raise errors.InvalidArgument(f"{option} is {seconds:g} s; it must be over 0; nothing was sent", option=option)
    return seconds
