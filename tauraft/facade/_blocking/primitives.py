# Generated from tauraft.facade.primitives by `python -m tauraft.twin`; change that file, not this one.
"""What every facade offers: ``Primitives``, the base of ``Cluster`` and ``Client``.

A facade is an ``Holder`` (``tauraft.handle``): it submits commands, asks queries and watches over holds. Methods such as
``cluster.lock("x")`` only make a handle, ``Lock(cluster, "x")``; so anybody's own handles work as ours do. All I/O goes
through the facade's ``Caller``.

Handles are imported when the first one is made (``tauraft.__getattr__``): a program that uses one of them starts in two thirds of the time.

The sync version, ``tauraft/facade/_blocking/primitives.py``, is generated from this file.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from types import TracebackType
from typing import Any, Final, Literal, Self, TypeVar, overload

import tauraft
from tauraft import errors
from tauraft.client.watch import Frame, State, watch_request
from tauraft.engine.bridge import Work, run_apart
from tauraft.facade._blocking.background import Background
from tauraft.facade._blocking.caller import Caller
from tauraft.facade.caller_core import check_consistency
from tauraft.facade.sigterm import SigtermGuard
from tauraft.facade.status import member_of, status_of
from tauraft.facade.tenure import EngineTenure
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import check_count
from tauraft.handle import (
    BackgroundWork,
    Signal,
    Watch,
    With,
    RaftStanding,
    Recall,
    Reminder,
    as_bytes,
    check_callback,
    check_patience,
    check_timeout,
)
from tauraft.limits import MAX_BROWSED_ROWS, MAX_ROW_BYTES
from tauraft.protocol.system import Barrier
from tauraft.sql.values import to_wire, unpack_rows
from tauraft.types import Bytes, Consistency, Member, Owner, Page, Rows, Sample, Status, TableInfo

R = TypeVar("R")
F = TypeVar("F", bound="Callable[[tauraft.Tick], Any]")
K = TypeVar("K")
V = TypeVar("V")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
W = TypeVar("W", bound=BackgroundWork)

MAX_BARRIER_S = 30.0
CUT_OFF_S: Final = 2.0  # at the end, for work that had no time left and was told to stop


class Session:
    """The present session of a facade. ``lost`` is set when it is lost, before the cluster gives what it held to others; another one follows."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._life = caller.life
        self.lost = Signal(self._life.lost)

    @property
    def id(self) -> int:
        """Its public id; 0 until it is open."""
        self._caller.must_be_open()
        return 0 if self._life.session is None else self._life.session.id

    @property
    def ttl(self) -> float:
        """After so many seconds without a message from this process, the cluster ends the session."""
        return self._caller.session_ttl


class Past:
    """The cluster at an earlier moment: ``cluster.as_of(...)``. May be used again and again."""

    def __init__(self, cluster: Primitives, at: datetime | int) -> None:
        self._cluster = cluster
        self._at = at

    def sql(
        self,
        query: str,
        parameters: Sequence[Any] = (),
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> Rows:
        """As ``cluster.sql``, with its ``parameters`` and ``consistency``, on the state and history of that moment.

        Raises ``Compacted`` if the history does not reach back that far, and ``Refused`` for a revision that does not exist yet. A moment in
        the future counts as now.
        """
        return self._cluster._ask_sql(query, parameters, self._at, consistency, timeout)


class Primitives(With):
    """Commands, queries and all primitives. Start it with ``with`` or ``start()``."""

    def __init__(
        self,
        namespace: str,
        caller: Caller,
        on_session: Callable[[Session], object] | None = None,
        signals: bool = False,
    ) -> None:
        if not isinstance(signals, bool):
            raise TypeError(f"signals is a bool, not {type(signals).__name__}")
        self.namespace = caller.namespace = namespace
        self._caller = caller
        if on_session is not None:
            check_callback(on_session, "on_session", ["session"])
            caller.on_session = lambda: run_apart(lambda: on_session(self.session))
        self._kv: tauraft.KV | None = None
        self._background = Background()
        self._heeds_signals = signals
        self._sigterm: SigtermGuard | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.namespace}>"

    # ---- life ----

    def start(self, timeout: float | None = None) -> Self:
        """Returns when it can serve: a leader is known and the session is open. Raises ``NoLeader`` when time runs out.

        What was closed, or failed to start, may be started again. It then has another session. So may what the parent of a forked process had
        started, and there it goes on.
        """
        if self._caller.is_forked:
            self.close()  # this process's copy
        self._begin_anew()
        self._caller.start(check_patience(timeout))
        try:
            self._background.start()
        except BaseException:
            self.close()
            raise
        return self

    def _begin_anew(self) -> bool:
        """If this has been started and closed before, get it ready for the next time."""
        if not self._caller.may_follow:
            return False
        self._background.reset()
        self._caller = self._caller.successor()
        return True

    def close(self, timeout: float | None = None) -> None:
        """End the session, which frees at once all that it holds, and leave. May be called twice.

        First it takes no more work, and what runs in other tasks and threads may end and be reported: cron functions, claims, and blocks under a
        leadership, a partition or a lock. They have ``timeout`` for it, by default 5 s. What has not ended then is told by ``lost``, and others
        get it.
        """
        wait_timeout = check_patience(timeout)
        has_ended = False
        self._background.drain()
        try:
            has_ended = self._caller.rest(wait_timeout)
            self._leave()
        finally:  # also if this task is cancelled
            self._background.stop()
            self._caller.close(
                wait_timeout if has_ended or wait_timeout is None else min(wait_timeout, CUT_OFF_S)
            )
        self._background.wait(CUT_OFF_S if wait_timeout is None else min(wait_timeout, CUT_OFF_S))

    def _leave(self) -> None:
        """Called before the session ends, when no work is left."""

    def __enter__(self) -> Self:
        if not self._heeds_signals:
            return self.start()
        guard = SigtermGuard()
        try:
            self.start()
        except BaseException as error:
            if guard.ended(error):
                raise SystemExit(0) from None
            raise
        self._sigterm = guard
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        guard, self._sigterm = self._sigterm, None
        is_told_to_end = guard is not None and guard.ended(error)
        self.close()
        if is_told_to_end:
            raise SystemExit(0)

    # ---- what handles are made of ----

    def submit(self, command: Command[R], *, timeout: float | None = None, reminder: Reminder | None = None) -> R:
        """Run ``command`` exactly once and return its answer.

        ``timeout``: a command that waits (for a lock, say) raises ``WaitTimeout`` then, and holds nothing; by default it waits for ever.
        Any other raises ``Unavailable``, whose ``outcome`` says whether it may have taken effect; by default after the facade's
        ``timeout``. ``reminder``: what to log if the wait takes long.
        """
        return self._caller.submit(command, check_patience(timeout), reminder)

    def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> R:
        """Ask without changing anything. ``consistency="stale"``: the replica in use answers from its own state, which may be old."""
        return self._caller.query(query, consistency, check_timeout(timeout))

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

    def transaction(self, *commands: Command[Any], timeout: float | None = None) -> tuple[Any, ...]:
        """Run all commands or none, also of several plugins. Returns their answers in order. Commands that wait are refused
        (``InvalidCommand``)."""
        return self._caller.transaction(commands, check_timeout(timeout))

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
        """Follow the rows of a plugin's table: of one ``key``, or with ``low`` <= key < ``high`` (``tauraft.handle``).

        ``since_revision``: what came after it, too. ``with_state``: first the present rows, as a ``State``.
        """
        request = watch_request(
            table, key=key, low=low, high=high, since_revision=since_revision, with_state=with_state
        )
        return Watch(self._caller, request, lambda frame: (frame,))

    def whoami(self) -> Owner:
        """For handles: this process, and the replica in use."""
        return self._caller.whoami()

    def now(self) -> float:
        """For handles: CLOCK_BOOTTIME, in seconds."""
        return self._caller.now()

    def place(self) -> tuple[str, bool]:
        """For handles: whose data directory this process works on, and whether it runs that replica itself."""
        return self._caller.place()

    def raft_standing(self) -> RaftStanding:
        """For handles: whether the replica in use leads Raft, and when to ask again."""
        return self._caller.raft_standing()

    def tenure(
        self, *, ttl: float | None, started: float, renewal: Command[Any] | None, recall: Recall | None = None
    ) -> EngineTenure:
        """For handles: how long a hold may be relied on; renewed by ``renewal`` until it ends.

        ``ttl``: None: as long as the session. ``started``: ``now()`` before the command that took it. ``recall``: how it can be wanted back.
        """
        return self._caller.tenure(ttl=ttl, started=started, renewal=renewal, recall=recall)

    def begin_work(self) -> Work:
        """For handles: the session lasts until this work has ended, also if this object is closed meanwhile."""
        self._caller.must_be_own()
        return self._caller.work.begin()

    def submit_soon(self, command: Command[Any]) -> None:
        """For handles: ``submit`` without waiting for the answer."""
        self._caller.submit_soon(command)

    @overload
    def background(self, kind: type[W], *, create: Literal[True] = True) -> W: ...
    @overload
    def background(self, kind: type[W], *, create: bool) -> W | None: ...

    def background(self, kind: type[W], *, create: bool = True) -> W | None:
        """Return this object's one instance of ``kind``, a subclass of ``tauraft.handle.BackgroundWork``.

        The instance is made by the first call, before or after ``start()``. From then on it starts and stops with this
        object. With ``create=False``, return None if there is no instance yet.
        """
        return self._background.get(kind, self, create=create)

    # ---- primitives ----

    @property
    def session(self) -> Session:
        """This process's session in the cluster. All that the process holds ends with it."""
        return Session(self._caller)

    @property
    def kv(self) -> tauraft.KV:
        """Keys and values: ``put``, ``get``, ``delete``, ``items``, ``watch``, ``transaction``."""
        if self._kv is None:
            self._kv = tauraft.KV(self)
        return self._kv

    def lock(
        self,
        name: str,
        *,
        timeout: float | None = None,
        ttl: float | None = None,
        renew: bool = True,
        lock_delay: float = 0,
        reentrant: Literal["task", "thread", "session"] | None = None,
        priority: int = 0,
        reason: str | None = None,
        on_loss: Literal["cancel", "signal"] = "cancel",
    ) -> tauraft.Lock:
        """A lock by name, first come, first served: ``with cluster.lock("x") as hold``.

        ``timeout``: how long ``with`` waits, and ``acquire`` by default; None: for ever.
        ``ttl``: None: it is held as long as this process's session lives. Seconds: a lease, renewed by itself; ``renew=False``: it runs out.
        ``lock_delay``: if a hold is lost, nobody gets the lock for so many seconds.
        ``reentrant``: who may take it again while holding it: the same ``task``, ``thread`` or ``session``. None: nobody.
        ``priority``: the highest is served first. ``reason``: shown to those who wait, and in SQL.
        ``on_loss`` (only): ``cancel`` ends the body when the hold is lost, ``signal`` only sets ``hold.lost``.
        """
        return tauraft.Lock(
            self,
            name,
            timeout=timeout,
            ttl=ttl,
            renew=renew,
            lock_delay=lock_delay,
            reentrant=reentrant,
            priority=priority,
            reason=reason,
            on_loss=on_loss,
        )

    def queue(self, name: str, *, max_attempts: int | None = None) -> tauraft.Queue:
        """A queue by name. ``max_attempts``: how often an item may be claimed before it is dead."""
        return tauraft.Queue(self, name, max_attempts=max_attempts)

    @property
    def schedules(self) -> tauraft.Schedules:
        """The jobs of the cluster, and the ledger of their ticks."""
        return tauraft.Schedules(self)

    def cron(
        self,
        spec: str | datetime | None,
        *,
        name: str,
        timezone: str = "UTC",
        run_on: str = "leader",
        delivery: tauraft.types.Delivery = "at_least_once",
        misfire: tauraft.types.Misfire = "latest",
        grace: float | None = None,
        overlap: tauraft.types.Overlap = "forbid",
        retries: int = 0,
        backoff: float = 1.0,
        timeout: float | None = None,
        jitter: float = 0,
        gap: tauraft.types.Gap = "run_after",
        repeat: tauraft.types.Repeat = "first",
    ) -> Callable[[F], F]:
        """A function that runs once a tick, wherever in the cluster. As a decorator, before the start or after it.

        @cluster.cron("*/5 * * * *", name="cleanup")
        def cleanup(tick): ...

        ``spec``: a cron line of 5 fields, or 6 with seconds first, in the ``timezone``; ``@daily`` and the like; ``@every 30s``; a moment;
        None: what ``schedules.put(name, ...)`` declared. Raises ``InvalidSpec``, whose ``field`` names the part.
        The function takes one ``Tick``; it runs on a worker thread (async: a coroutine function as a task), and is returned unchanged.

        ``run_on``: ``leader`` (a process on the Raft leader's data directory; none there: any), ``any``, ``all``, or the ``label`` of those
        that may.  ``delivery``: what becomes of a tick whose process is lost while it runs.  ``misfire``: which of the ticks that were
        missed are made up for; ``grace``: how many seconds late is too late.  ``overlap``: what if the one before still runs. ``retries``
        of a function that raised, after ``backoff`` seconds, doubled each time.  ``timeout``: seconds after which it has failed.
        ``jitter``: up to so many seconds late, the same for each tick whoever runs it.  ``gap``, ``repeat``: daylight saving.
        """
        from tauraft_primitives.cron._blocking import Cron
        from tauraft_primitives.cron.messages import Policy

        policy = Policy(
            run_on, delivery, misfire, grace, overlap, retries, backoff, timeout, jitter, gap, repeat
        )  # fmt: skip
        return self.background(Cron).job(spec, name, timezone, policy)

    def counter(self, name: str) -> tauraft.Counter:
        """A counter by name."""
        return tauraft.Counter(self, name)

    def ids(self, name: str, *, block: int = 100) -> tauraft.Ids:
        """Unique ids by name. ``block``: how many are reserved at a time for ``next``."""
        return tauraft.Ids(self, name, block=block)

    def lock_all(
        self, names: Sequence[str], *, timeout: float | None = None, ttl: float | None = None
    ) -> tauraft.LockAll:
        """Several locks, all or none. While it waits it holds none of them. ``timeout``, ``ttl``: as for ``lock``."""
        return tauraft.LockAll(self, names, timeout=timeout, ttl=ttl)

    def semaphore(self, name: str, permits: int, *, timeout: float | None = None) -> tauraft.Semaphore:
        """``permits`` permits, shared by the whole cluster. ``timeout``: how long ``with`` waits, and ``acquire`` by default."""
        return tauraft.Semaphore(self, name, permits, timeout=timeout)

    def rwlock(self, name: str, *, timeout: float | None = None) -> tauraft.RwLock:
        """Many readers or one writer: ``with cluster.rwlock("x").read``. ``timeout``: how long ``with`` waits, and ``acquire`` by default."""
        return tauraft.RwLock(self, name, timeout=timeout)

    def gate(self, name: str) -> tauraft.Gate:
        """A gate by name; it is closed at first."""
        return tauraft.Gate(self, name)

    def latch(self, name: str, count: int) -> tauraft.Latch:
        """Opens for good when it has been counted down ``count`` times."""
        return tauraft.Latch(self, name, count)

    def double_barrier(
        self, name: str, parties: int, *, on_loss: tauraft.OnLoss = "break"
    ) -> tauraft.DoubleBarrier:
        """``parties`` tasks or threads enter together and leave together.

        ``on_loss``: if one is lost, ``break`` tells the others, ``shrink`` goes on with one fewer, ``ignore`` leaves its place to another.
        """
        return tauraft.DoubleBarrier(self, name, parties, on_loss=on_loss)

    def cyclic_barrier(
        self, name: str, parties: int, action: Callable[[], object] | None = None, *, on_loss: tauraft.OnLoss = "break"
    ) -> tauraft.CyclicBarrier:
        """``parties`` tasks or threads wait for each other, round after round; ``action`` runs once in each round.

        ``on_loss``: if one is lost, ``break`` tells the others, ``shrink`` goes on with one fewer, ``ignore`` leaves its place to another.
        """
        return tauraft.CyclicBarrier(self, name, parties, action, on_loss=on_loss)

    def election(
        self,
        name: str,
        *,
        min_tenure: float = 0,
        on_elected: Callable[[tauraft.Term], object] | None = None,
        on_lost: Callable[[tauraft.Term], object] | None = None,
    ) -> tauraft.Election:
        """An election by name. ``min_tenure``: seconds from this process's election to the next one.

        ``on_elected``, ``on_lost``: called with the term, before ``campaign`` returns, and on a thread of its own when the term is lost.
        """
        return tauraft.Election(self, name, min_tenure=min_tenure, on_elected=on_elected, on_lost=on_lost)

    def leadership(
        self, name: str, value: Bytes = b"", *, priority: int = 0, timeout: float | None = None
    ) -> tauraft.Leading:
        """``with cluster.leadership("x") as term``: wait to be elected, lead, and resign at the end of the block.

        ``value``: what others see of the leader. ``priority``: the highest is elected first. ``timeout``: None: wait for ever.
        """
        return tauraft.Election(self, name).leadership(value, priority=priority, timeout=timeout)

    def raft_leadership(self) -> tauraft.RaftLeadership:
        """Leadership that follows the Raft leader: ``with cluster.raft_leadership() as term``."""
        return tauraft.RaftLeadership(self)

    def group(self, name: str) -> tauraft.Group:
        """A group of members, each with metadata that the others see."""
        return tauraft.Group(self, name)

    def partitioner(self, group: str, partitions: int) -> tauraft.Partitioner:
        """One worker of ``group``, with its share of ``partitions`` partitions."""
        return tauraft.Partitioner(self, group, partitions)

    def once(self, name: str) -> tauraft.Once:
        """Something that is done once in the life of the cluster."""
        return tauraft.Once(self, name)

    def rate_limit(self, name: str, rate: float, burst: int) -> tauraft.RateLimit:
        """``rate`` tokens a second for the whole cluster, and at most ``burst`` at once."""
        return tauraft.RateLimit(self, name, rate, burst)

    def fenced(self, token: int) -> tauraft.KV:
        """A key-value store whose writes are refused (``NotHolder``) unless the hold with this ``token`` is still in force."""
        from tauraft_primitives.fencing._blocking import Fenced

        return tauraft.KV(Fenced(self, token))

    def lease(self, ttl: float, *, adopt: int | None = None) -> tauraft.Lease:
        """A lease of this session, which renews itself. ``adopt``: the id of a lease that was transferred to this session."""
        return tauraft.Lease.grant(self, ttl, adopt)

    # ---- the cluster ----

    def barrier(self, timeout: float = 10) -> int:
        """Commit an entry and return its revision. Everything committed before is then applied by the replica in use."""
        if isinstance(timeout, bool) or not isinstance(timeout, int | float):
            raise TypeError(f"timeout must be a number of seconds, not {type(timeout).__name__}")
        if not 0 < timeout <= MAX_BARRIER_S:
            raise errors.InvalidBarrier(
                f"timeout is {timeout:g} s; it must be over 0 and at most {MAX_BARRIER_S:g}; nothing was sent",
                option="timeout",
            )
        return self._caller.submit(Barrier(), timeout)

    def sql(
        self,
        query: str,
        parameters: Sequence[Any] = (),
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> Rows:
        """Ask the state and its history in SQL (DuckDB's). Read-only, linearizable: it sees all acknowledged before the call.
        ``consistency="stale"``: what the node in use has, also without a leader. ``parameters``: for ``?`` or ``$1``, by position.

        A view a table, ``<fsm>_<table>``, the bundled short names (``kv``, ``locks``, ...) and ``history(revision, at, view,
        key, value)``. Raises ``Refused`` with DuckDB's message, ``TooLarge``, ``Unavailable`` when it takes longer than
        ``timeout``. The first query loads DuckDB, and reads the whole state.
        """
        return self._ask_sql(query, parameters, None, consistency, timeout)

    def as_of(self, time: datetime | None = None, *, revision: int | None = None) -> Past:
        """The cluster as it was at a moment of its wall clock (``time``), or after a ``revision``. No I/O: its ``sql`` asks.

        with tauraft.Cluster("/raft/a") as cluster:
            cluster.as_of(datetime(2026, 1, 27, 14, 3, tzinfo=UTC)).sql("SELECT * FROM locks")
        """
        return Past(self, _check_moment(time, revision))

    def _ask_sql(
        self,
        query: str,
        parameters: Sequence[Any],
        as_of: datetime | int | None,
        consistency: Consistency,
        timeout: float | None,
    ) -> Rows:
        if not isinstance(query, str):
            raise TypeError(f"query must be str, not {type(query).__name__}")
        as_bytes(query, "query")  # refuses what no UTF-8 can say
        if isinstance(parameters, (str, bytes)) or not isinstance(parameters, Sequence):
            raise TypeError(f"parameters must be a list or tuple, not {type(parameters).__name__}")
        for place, value in enumerate(parameters, 1):
            if isinstance(value, datetime) and value.tzinfo is None:
                raise errors.InvalidArgument(
                    f"parameter {place}, {value.isoformat()}, has no time zone: give one, for example tzinfo=UTC; nothing was sent",
                    option="parameters",
                )
        check_consistency(consistency, "consistency")
        seconds = check_timeout(timeout)
        arguments = {
            "query": query,
            "parameters": to_wire(tuple(parameters)),
            "as_of": to_wire(as_of),
            "timeout": self._caller.timeout if seconds is None else seconds,
            "stale": self._caller.only_reads or consistency == "stale",
        }
        told = self._caller.call("sql", arguments, seconds)
        rows = tuple(row for chunk in told["chunks"] for row in unpack_rows(chunk))
        return Rows(tuple(told["columns"]), rows, told["applied_index"], tuple(told.get("types", ())))

    def tables(self) -> tuple[TableInfo, ...]:
        """The tables of all state machines, as the node in use has them."""
        told = self._caller.call("tables", {}, None)
        return tuple(TableInfo(one["name"], one["fsm"], tuple(map(tuple, one["columns"])), one["rows"]) for one in told)

    def browse(
        self,
        table: str,
        *,
        under: Sequence[str | int] = (),
        prefix: str = "",
        limit: int = 100,
        reverse: bool = False,
        longest: int | None = None,
        cursor: str | None = None,
    ) -> Page[Mapping[str, Any]]:
        """Some rows of a table in the order of its keys, each with the columns that it has in SQL: for looking around, however large it is.

        ``under``: the first parts of the keys wanted, such as a queue's name; ``prefix``: how the next part begins. ``longest``: where texts
        and bytes are cut. A page has at most ``limit`` rows, fewer where they are large; ``cursor`` is that of the page before.
        ``reverse``: the last rows first.

        The node in use answers from its own state, also without a leader. Raises ``Refused`` if there is no such table.
        """
        as_bytes(table, "table")  # refuses what no UTF-8 can say
        as_bytes(prefix, "prefix")
        arguments = {
            "table": table,
            "under": to_wire(tuple(under)),
            "prefix": prefix,
            "limit": check_count(limit, "limit", MAX_BROWSED_ROWS),
            "reverse": reverse,
            "longest": None if longest is None else check_count(longest, "longest", MAX_ROW_BYTES),
            "cursor": _cursor_bytes(cursor),
        }
        told = self._caller.call("browse", arguments, None)
        rows = (row for chunk in told["chunks"] for row in unpack_rows(chunk))
        items = tuple(dict(zip(told["columns"], row, strict=True)) for row in rows)
        return Page(items, told["revision"], None if told["cursor"] is None else told["cursor"].hex())

    def status(self) -> Status:
        """What the replica this facade is attached to knows of itself and its cluster."""
        return status_of(self._caller.call("status", {}, None))

    def members(self) -> tuple[Member, ...]:
        """Who belongs to the cluster: voters and learners, and which of them leads."""
        told = self._caller.call("members", {}, None)
        return tuple(member_of(member) for member in told)

    def metrics(self) -> tuple[Sample, ...]:
        """What the node measures that this object uses: ``Sample(name, kind, value, labels)``, as `/metrics` has them. A node answers also
        without a leader.
        """
        told = self._caller.call("metrics", {}, None)
        return tuple(Sample(name, kind, value, tuple(map(tuple, labels))) for name, kind, value, labels in told)

    def check_thread(self, timeout: float = 5) -> None:
        """Return if the thread that does the work for this object turns. Raises ``Unavailable`` if it has not done so within ``timeout``: the
        process hangs, or its host is far too busy. Nobody else is asked.
        """
        self._caller.look(lambda host: None, check_timeout(timeout))

    def wait_for_leader(self, timeout: float | None = None) -> Member:
        """The leader, as soon as there is one. Raises ``NoLeader``."""
        seconds = check_patience(timeout)
        give_up = None if seconds is None else self.now() + seconds
        while True:
            # A linearizable round proves that there is a leader now; which one, the status says.
            left = 60.0 if give_up is None else max(0.001, min(60.0, give_up - self.now()))
            try:
                self._caller.submit(Barrier(), left)
                leader = status_of(self._caller.call("status", {}, left)).leader
            except errors.Unavailable as error:
                leader = None
                if give_up is not None and self.now() >= give_up:
                    raise errors.NoLeader(f"no leader within {seconds:g} s; nothing was changed") from error
            if leader is not None:
                return leader

    # ---- the reference's thin four ----

    def set(self, key: str, value: bytes | str, timeout: float | None = None) -> None:
        """As ``kv.put``."""
        self.kv.put(key, value, timeout=timeout)

    def get(self, key: str, timeout: float | None = None) -> bytes | None:
        """The value alone; None when there is no such key. ``kv.get`` gives its revision too."""
        entry = self.kv.get(key, timeout=timeout)
        return None if entry is None else entry.value

    def delete(self, key: str, timeout: float | None = None) -> bool:
        """Whether it was there."""
        return self.kv.delete(key, timeout=timeout) > 0

    def keys(self, prefix: str = "", timeout: float | None = None) -> list[str]:
        """Those that start with ``prefix``, sorted."""
        return list(self.kv.keys(prefix, timeout=timeout))


def _check_moment(time: datetime | None, revision: int | None) -> datetime | int:
    if (time is None) == (revision is None):
        raise TypeError("as_of takes a moment, or revision=: exactly one of them")
    if revision is not None:
        if type(revision) is not int:
            raise TypeError(f"revision must be int, not {type(revision).__name__}")
        if revision < 0:
            raise errors.InvalidArgument(f"revision is {revision}; revisions start at 0", option="revision")
        return revision
    if not isinstance(time, datetime):
        raise TypeError(f"as_of takes a datetime, not {type(time).__name__}; a revision is given as revision=")
    if time.tzinfo is None:
        raise errors.InvalidArgument("the moment has no timezone; give an aware datetime, as in UTC", option="time")
    return time


def _cursor_bytes(cursor: str | None) -> bytes | None:
    try:
        return None if cursor is None else bytes.fromhex(cursor)
    except ValueError:
        raise errors.InvalidArgument(f"{cursor!r:.50} is no cursor of `browse`", option="cursor") from None
