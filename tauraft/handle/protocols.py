"""What a cluster object offers to a handle: commands, queries, watches, holds and background work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, Protocol, TypeAlias, TypeVar, overload

from tauraft.client.watch import Frame, State
from tauraft.engine import bridge
from tauraft.engine.background import AsyncTasks, Tasks
from tauraft.engine.bridge import Work
from tauraft.fsm import Command, Query, TableName
from tauraft.handle.tenure import Tenure
from tauraft.handle.watches import AsyncWatch, Watch
from tauraft.types import Consistency, Owner

R = TypeVar("R")
K = TypeVar("K")
V = TypeVar("V")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
AsyncW = TypeVar("AsyncW", bound="AsyncBackgroundWork")
W = TypeVar("W", bound="BackgroundWork")

#: The phases of an application, in their order. ``ApplicationWork`` describes them.
ApplicationPhase: TypeAlias = Literal["startup", "up", "draining", "shutdown"]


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

    def application_phase(self) -> ApplicationPhase:
        """Return the phase of this process's application, which ``ApplicationWork`` describes."""

    def begin_work(self) -> Work:
        """Record that this process has begun work whose result it will submit.

        Call ``ended()`` on the returned object when the work is done. Until then, a graceful close keeps the session
        open, for at most the timeout of the close.
        """

    def submit_soon(self, command: Command[Any]) -> None:
        """Submit ``command`` without waiting. The engine resends it until the cluster accepts it or the session ends.

        The command takes effect before anything that this cluster object begins afterwards, including the release of a
        lock. The guarantees describe the limits. ``close()`` waits up to 2 s for the command to be applied.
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

    If the work needs the application's resources, such as its database, derive it from ``AsyncApplicationWork``.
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

    If the work needs the application's resources, such as its database, derive it from ``ApplicationWork``.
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


# These hooks have their own classes, because a subclass of ``BackgroundWork`` may use their names for anything else.
class _ApplicationWork:
    def on_phase(self, phase: ApplicationPhase) -> None:
        """Learn the application's phase. This is called before each ``on_start``, and whenever the phase changes.

        This method must not block, because it may run in a signal handler. If it raises, the exception is logged.
        """

    def is_busy(self) -> bool:
        """Return whether a lifespan's shutdown code must still wait. It waits for at most ``shutdown_timeout``.

        This method is polled, and must not block. A close waits for ``holder.begin_work()`` instead, so use both.
        """
        return False


class AsyncApplicationWork(_ApplicationWork, AsyncBackgroundWork):
    """Background work that follows the application's lifespan, as cron does. See ``ApplicationWork`` for the phases."""

    async def on_up(self) -> None:
        """Begin to take work. This is called at most once per start, after ``on_start``, when the application is up.

        In a lifespan, the server waits for this method, and an exception makes the startup fail. Otherwise an exception
        is treated like one from ``on_start``.
        """


class ApplicationWork(_ApplicationWork, BackgroundWork):
    """Background work that follows the application's lifespan, as cron does. ``AsyncApplicationWork`` is its async version.

    Begin the work in ``on_up``, and take more only while ``holder.application_phase()`` is ``"up"``. The phases are:

    - ``"startup"``, while the startup code of the lifespan that was passed to ``tauraft_integrations.starlette.lifespan``
      runs. Only an async cluster object can have such a lifespan.
    - ``"up"``, while the application serves.
    - ``"draining"``, while a lifespan, or a SIGTERM that tauraft handles, waits for the work in progress.
    - ``"shutdown"``, from the application's shutdown code on, or after ``on_closing``, until the next start.

    Any phase but the last can be skipped.
    """

    def on_up(self) -> None:
        """Begin to take work. This is called at most once per start, after ``on_start``, when the application is up.

        An exception is treated like one from ``on_start``.
        """
