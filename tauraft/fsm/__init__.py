"""What the author of a state machine imports.

A *message* is a frozen dataclass that names its FSM. Every replica runs a ``Command``, which may change the state, in the order of the log;
a ``Query`` only reads. An ``FSM`` declares its tables as annotations and marks its handlers. All its state is in the tables, so snapshots,
undo, SQL, history and watches work without further code.

    @dataclass(frozen=True, slots=True)
    class Add(Command[int], fsm="acme.counter"):
        name: str
        amount: int = 1

    class Counter(FSM, name="acme.counter", version=1):
        counts: Table[str, int]

        @applies(Add)
        def add(self, command: Add, context: Context) -> int:
            total = self.counts.get(command.name, 0) + command.amount
            self.counts[command.name] = total
            return total

Rules for handlers: no wall clock, no random module, no I/O, nothing that depends on the order of hashes, no state outside the tables.
``raise Refused(code, message)`` is an answer; any other exception is a bug, and the command is undone on every replica. Mistakes in the
declaration raise ``TypeError`` when the class is made.

Importing this module does not import the engine.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from random import Random
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal, Protocol, Self, TypeVar, overload

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm.attributes import check_assignment, own_tables, use_table
from tauraft.fsm.codec import message_schema
from tauraft.fsm.frozen import FrozenMap
from tauraft.fsm.hints import hint_of, parameters_of
from tauraft.fsm.resolve import has_order, register_type, schema_of
from tauraft.fsm.schema import MUTABLE, NONE, Schema, walk
from tauraft.fsm.tables import Table
from tauraft.records import dataclass
from tauraft.types import Sample

__all__ = [
    "FSM", "Command", "Context", "FrozenMap", "Message", "PastTable", "Query", "QueryContext", "Table", "TableName", "Ticket",
    "answer_hint", "answers", "applies", "register_type", "session_ended", "withdraws",
]  # fmt: skip

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
K = TypeVar("K")
V = TypeVar("V")
K_co = TypeVar("K_co", covariant=True)
V_co = TypeVar("V_co", covariant=True)
F = TypeVar("F", bound="FSM")
G = TypeVar("G", bound="FSM")
S = TypeVar("S")  # an FSM, or what several share


class Message(Generic[R_co]):
    """A message to an FSM. ``R`` is the type of its answer."""

    __slots__ = ()
    fsm: ClassVar[str]  # the FSM that it is for; a client does not need the FSM's class
    tag: ClassVar[str]  # its permanent name on the wire and on disk, even if the class is renamed
    # The fields with encoded messages that its handler runs (``context.run``). ``tauraft_authorize`` is asked about
    # each of these.
    encoded_parts: ClassVar[tuple[str, ...]] = ()
    by_timer: ClassVar[bool] = False  # only timers may send it: it is refused from a session
    by_operator: ClassVar[bool] = False  # it is refused from clients that have no operator's key (or a member's)
    # It only says what the program would say again at each start, such as the settings of a queue. A cluster that has
    # nothing else may dissolve into another one (docs/internals/forming.md).
    declares: ClassVar[bool] = False
    takes_work: ClassVar[bool] = (
        False  # its answer is something to work on: a cluster object that is being closed does not send it
    )

    def __init_subclass__(
        cls,
        *,
        fsm: str | None = None,
        tag: str | None = None,
        by_timer: bool = False,
        by_operator: bool = False,
        declares: bool = False,
        takes_work: bool = False,
    ) -> None:
        super().__init_subclass__()
        # dataclass(slots=True) makes the class twice, the second time without these keywords.
        if fsm is not None:
            cls.fsm, cls.tag = fsm, tag or cls.__name__
            cls.by_timer, cls.by_operator, cls.declares = by_timer, by_operator, declares
            cls.takes_work = takes_work


class Command(Message[R_co]):
    """A message that changes the state. It is linearizable, and takes effect exactly once."""

    __slots__ = ()


class Query(Message[R_co]):
    """A message that only reads the state."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Ticket(Generic[R]):
    """A caller that waits for an answer. It can be stored in a table row.

    ``revision``: that of the command that waits.
    """

    session: int
    sequence: int
    revision: int


@dataclass(frozen=True, slots=True)
class TableName(Generic[K, V]):
    """The name and types of a table, for code that does not have the FSM's class: handles use it to watch the table.

    COUNTS: Final = TableName("acme.counter", "counts", str, int)    # the FSM has counts: Table[str, int]
    """

    fsm: str
    table: str
    key: type[K]
    row: type[V]

    @property
    def full(self) -> str:
        return f"{self.fsm}/{self.table}"


C = TypeVar("C", bound=Command[Any], covariant=True)
Q = TypeVar("Q", bound=Query[Any], covariant=True)
H = TypeVar("H", bound=Callable[..., Any])


class applies(Generic[C]):
    """Marks the handler of a command: ``(self, command, context) -> answer``, or a Ticket if the caller must wait."""

    def __init__(self, kind: type[C]) -> None:
        self.kind = kind

    # The first form is for callers of the handler, such as ``super().add(command, context)`` in the next version: it gives no ticket.
    @overload
    def __call__(self: applies[Command[R]], handler: Callable[[F, C, Context], R]) -> Callable[[F, C, Context], R]: ...
    @overload
    def __call__(
        self: applies[Command[R]], handler: Callable[[F, C, Context], R | Ticket[R]]
    ) -> Callable[[F, C, Context], R | Ticket[R]]: ...
    def __call__(
        self: applies[Command[R]], handler: Callable[[F, C, Context], R | Ticket[R]]
    ) -> Callable[[F, C, Context], R | Ticket[R]]:
        return _mark(handler, "applies", self.kind)


class withdraws(Generic[C]):
    """Marks the handler that undoes a wait: ``(self, command, ticket, context) -> None``.

    It is called when the caller timed out, was cancelled or lost its session; also if the wait was answered but the
    caller never got the answer: then take back what that granted. ``context.session`` is None when the session is lost:
    then nobody knows whether the caller got the answer, and used it.
    """

    def __init__(self, kind: type[C]) -> None:
        self.kind = kind

    def __call__(
        self: withdraws[Command[R]], handler: Callable[[F, C, Ticket[R], Context], None]
    ) -> Callable[[F, C, Ticket[R], Context], None]:
        return _mark(handler, "withdraws", self.kind)


class answers(Generic[Q]):
    """Marks the handler of a query: ``(self, query) -> answer``, or ``(self, query, context) -> answer``."""

    def __init__(self, kind: type[Q]) -> None:
        self.kind = kind

    @overload
    def __call__(self: answers[Query[R]], handler: Callable[[F, Q], R]) -> Callable[[F, Q], R]: ...
    @overload
    def __call__(
        self: answers[Query[R]], handler: Callable[[F, Q, QueryContext], R]
    ) -> Callable[[F, Q, QueryContext], R]: ...
    def __call__(self, handler: Any) -> Any:
        return _mark(handler, "answers", self.kind)


def session_ended(handler: Callable[[S, int, Context], R]) -> Callable[[S, int, Context], R]:
    """Marks the handler that takes back all that a session held: ``(self, session, context) -> None``.

    Where that may be thousands of things, it takes back a hundred and returns True. It is called again for the rest, after others had their turn.
    """
    return _mark(handler, "session_ended", None)


class Context(Protocol):
    """What a command's handler gets besides the command and its tables."""

    @property
    def revision(self) -> int:
        """Grows by 1 with each executed command, and never goes back. Use it for tokens, revisions and order."""

    def new_revision(self) -> int:
        """Take another revision, greater than all before it. No two grants may share a token: so a handler that grants
        several things, in one command or at the end of a session, needs a revision for each.
        """

    @property
    def index(self) -> int:
        """The index of the log entry. Several commands may share it."""

    @property
    def now_ns(self) -> int:
        """Cluster time in nanoseconds: it never jumps and never goes back."""

    @property
    def wall_ns(self) -> int:
        """The cluster's wall clock in nanoseconds, for calendar times only."""

    @property
    def session(self) -> int | None:
        """The session that sent the command; None if a timer runs it."""

    @property
    def proposer(self) -> str:
        """The peer id of the leader that appended the log entry."""

    @property
    def level(self) -> int:
        """The cluster's level: what tauraft's own entries mean on all members. It only grows. A plugin of your own has versions instead."""

    @property
    def random(self) -> Random:
        """A random generator seeded by the revision, so it gives the same numbers on every replica."""

    def wait(self, kind: type[Command[R]]) -> Ticket[R]:
        """Let the caller wait: return this Ticket from the handler of ``kind``, and keep it in a row."""

    def answer(self, ticket: Ticket[R], value: R | Refused) -> None:
        """Answer a caller that waits, also in the handler that has just made its ticket. A ``Refused`` is raised at the caller."""

    def schedule(
        self, key: str, at_ns: int, command: Command[Any], *, clock: Literal["cluster", "wall"] = "cluster"
    ) -> None:
        """Run ``command`` at that time, without a session. It replaces this FSM's timer with the same key.

        If that time has passed, it runs as soon as those that were due before; 10 ms later, if a timer's own command schedules it.
        On the wall clock it may run early: when that clock is set back, all its timers run. So check ``wall_ns``.
        """

    def cancel(self, key: str) -> None:
        """Cancel the timer with that key, if there is one."""

    def read(self, fsm: type[G]) -> G:
        """Another FSM named in ``reads=``, for reading only."""

    def is_held(self, token: int) -> bool:
        """Return whether the hold with this fencing token is in force, whichever plugin issued it.

        This asks the active state machines that inherit from ``tauraft.fsm.holds.IssuesTokens``.
        """

    def run(self, part: bytes) -> bytes:
        """Run an encoded command or query of any active plugin as part of this command, and return its encoded answer.

        It runs in the same session, and is undone with this command; afterwards ``revision`` is the part's
        (docs/internals/commands.md). If the part is refused, only the part is undone, and its error is raised. A command that
        would wait raises ``InvalidCommand``.
        """


class PastTable(Protocol[K_co, V_co]):
    """The rows of a table as they were at a revision."""

    def get(self, key: Any, /) -> V_co | None: ...

    def range(self, low: Any = None, high: Any = None) -> Iterator[tuple[K_co, V_co]]:
        """(key, row) with low <= key < high, in order; None is no bound."""


class QueryContext(Protocol):
    """What a query's handler gets besides the query and its tables."""

    @property
    def revision(self) -> int:
        """The revision of the state that it reads."""

    @property
    def now_ns(self) -> int:
        """Cluster time now, in nanoseconds. If a timer was scheduled for a deadline, the tables never show it as
        passed.
        """

    @property
    def wall_ns(self) -> int:
        """The cluster's wall clock at the same moment, in nanoseconds."""

    @property
    def level(self) -> int:
        """The cluster's level, as in ``Context``."""

    def read(self, fsm: type[G]) -> G:
        """Another FSM named in ``reads=``, for reading only."""

    def at(self, table: Table[K, V], revision: int) -> PastTable[K, V]:
        """``table`` as it was at ``revision``. Raises ``Compacted`` if that is no longer kept, and ``InvalidCommand``
        if it is not reached yet, or inside a transaction.
        """


def _mark(handler: H, role: str, kind: type[Message[Any]] | None) -> H:
    marks = getattr(handler, "__tauraft__", ())
    setattr(handler, "__tauraft__", (*marks, (role, kind)))  # noqa: B010
    return handler


_RESERVED = (
    "command_handler", "messages", "query_handler", "reads", "session_ended_handlers", "sql_views", "teardown",
    "withdraw_handler",
)  # fmt: skip
_OVERWRITTEN = ("drops", "fsm_name", "table_hints", "table_schemas", "version")  # when the class is made
_ARGUMENTS = {"applies": (3,), "withdraws": (4,), "answers": (2, 3), "session_ended": (3,)}


class FSM:
    """A deterministic state machine. Make a subclass with ``name=`` and ``version=``; the module's docstring has an
    example.

    The class of the next version may be a subclass of the last one, ``class Counter2(Counter, version=2)``. It has the same tables and
    handlers, except for those that it declares anew, ``drops``, or sets to None. Do not change the old class any more: it would change both versions.
    """

    fsm_name: ClassVar[str] = ""
    version: ClassVar[int] = 0
    reads: ClassVar[tuple[type[FSM], ...]] = ()
    # Tables of earlier versions whose rows this version does not take over, because it lacks them or uses them
    # differently.
    drops: ClassVar[tuple[str, ...]] = ()
    table_hints: ClassVar[dict[str, tuple[Any, Any]]] = {}
    table_schemas: ClassVar[dict[str, tuple[Schema, Schema]]] = {}  # of each table's key and row
    # Short names in SQL: name -> a SELECT on the views of its tables, such as "SELECT key AS name, token FROM
    # acme_lock_holds".
    sql_views: ClassVar[Mapping[str, str]] = {}
    # When a session ends, FSMs are told in this order, the lowest first, then by name: locks 10, claims 20, candidacies
    # 30, barrier places 40, group memberships 50, attached keys 90. It decides results, so changing it needs a new
    # version.
    teardown: ClassVar[int] = 60
    tags: ClassVar[frozenset[str]] = frozenset()  # of the messages that it handles
    _handlers: ClassVar[dict[tuple[str, type[Message[Any]]], Callable[..., Any]]] = {}
    _lost_methods: ClassVar[tuple[str, ...]] = ()  # whose names tauraft uses; see ``tauraft.fsm.flaws``
    _session_ended: ClassVar[tuple[Callable[..., None], ...]] = ()

    def __init_subclass__(
        cls,
        *,
        name: str | None = None,
        version: int = 1,
        reads: tuple[type[FSM], ...] | None = None,
        drops: tuple[str, ...] = (),
    ) -> None:
        super().__init_subclass__()
        name = cls.fsm_name if name is None else name
        if "." not in name or not all(part.isidentifier() for part in name.split(".")):
            raise TypeError(
                f"{cls.__name__}: name={name!r} must be identifiers joined by dots, the owner's first, like 'acme.counter'"
            )
        if type(version) is not int or version < 1:
            raise TypeError(f"{cls.__name__}: version={version!r} must be a number from 1")
        if not isinstance(drops, tuple) or not all(type(table) is str for table in drops):
            raise TypeError(f"{cls.__name__}: drops={drops!r} must be a tuple of tables' names, like ('seen',)")
        _check_ancestors(cls, name, version)
        _check_names(cls)
        cls._lost_methods = tuple([one for one in _OVERWRITTEN if inspect.isfunction(vars(cls).get(one))])
        cls.fsm_name, cls.version, cls.drops = name, version, drops
        cls.reads = cls.reads if reads is None else tuple(reads)
        cls.table_hints = _tables_of(cls)
        cls.table_schemas = {
            table: _table_schemas(f"{cls.__name__}.{table}", *hints) for table, hints in cls.table_hints.items()
        }
        cls._handlers, cls._session_ended = _handlers_of(cls)
        cls.tags = frozenset(kind.tag for kind in cls.messages())
        if type(cls.teardown) is not int:
            raise TypeError(f"{cls.__name__}: teardown={cls.teardown!r} must be a number")
        for view, select in cls.sql_views.items():
            if type(view) is not str or not view.isidentifier() or type(select) is not str:
                raise TypeError(f"{cls.__name__}: sql_views names a SELECT by an identifier, not {view!r}: {select!r}")

    def __new__(cls, *arguments: Any, **named: Any) -> Self:
        # The tables are created here, so that they exist even if a subclass's __init__ does not call this class's.
        fsm = super().__new__(cls)
        for name, (key_hint, row_hint) in cls.table_hints.items():
            use_table(fsm, name, Table(cls.fsm_name, name, key_hint, row_hint))
        return fsm

    def __init__(self) -> None:
        """Do nothing. A subclass may set constants here, but all state that changes belongs in tables."""

    if not TYPE_CHECKING:  # A type checker would take these to allow any attribute.

        def __setattr__(self, name, value):
            check_assignment(self, name, value)
            super().__setattr__(name, value)

        def __delattr__(self, name):
            check_assignment(self, name, None)
            super().__delattr__(name)

    def tables(self) -> Iterator[Table[Any, Any]]:
        """Yield the tables in the order of their declaration."""
        return iter(own_tables(self).values())

    def upgrade(self, from_version: int, context: Context) -> None:
        """Convert rows of an older version. It runs in the entry that activates this version, and before that in a trial on a copy of the
        state.

        Tables with the same name have their old rows already. ``context.read(Old)``, with the class of the old version, has all old tables,
        also those that this version ``drops``. If this raises, the old version stays active.
        """

    def measurements(self, context: QueryContext) -> Iterable[Sample]:
        """Numbers for monitoring: ``Sample("acme_turns_waiting", "gauge", len(self.waiting))``. The label ``namespace`` is added.

        It only reads, as a query does, and each replica is asked about its own state, every few seconds. No commands are run meanwhile: look
        at what is counted already, and not at every row. At most ``MAX_MEASUREMENTS`` are taken of each plugin.
        """
        return ()

    @classmethod
    def command_handler(cls, kind: type[Message[Any]]) -> Callable[..., Any] | None:
        return cls._handlers.get(("applies", kind))

    @classmethod
    def withdraw_handler(cls, kind: type[Message[Any]]) -> Callable[..., None] | None:
        return cls._handlers.get(("withdraws", kind))

    @classmethod
    def query_handler(cls, kind: type[Message[Any]]) -> Callable[..., Any] | None:
        return cls._handlers.get(("answers", kind))

    @classmethod
    def session_ended_handlers(cls) -> tuple[Callable[..., None], ...]:
        return cls._session_ended

    @classmethod
    def messages(cls) -> list[type[Message[Any]]]:
        """The commands and queries it handles."""
        return [kind for role, kind in cls._handlers if role in ("applies", "answers")]


def _check_names(cls: type[FSM]) -> None:
    """Refuse a method that would hide something that every state machine has."""
    for name in _RESERVED:
        if inspect.isfunction(vars(cls).get(name)):
            raise TypeError(f"{cls.__name__}.{name}: each FSM has its own {name!r}; give the method another name")


def _check_ancestors(cls: type[FSM], name: str, version: int) -> None:
    """What cannot be inherited from another state machine is refused: it would be missing, or do something else than its author thinks."""
    for ancestor in cls.__mro__[1:]:
        if not issubclass(ancestor, FSM) or ancestor is FSM:
            continue
        if ancestor.fsm_name != name:
            raise TypeError(
                f"{cls.__name__}: it inherits from {ancestor.__name__}, which is {ancestor.fsm_name!r} and not {name!r}: commands belong to "
                "one name. Put what they share into a class that is no FSM, or keep the name"
            )
        if "upgrade" in vars(ancestor) and "upgrade" not in vars(cls) and ancestor.version != version:
            raise TypeError(
                f"{cls.__name__}: it would inherit upgrade() from {ancestor.__name__}, which makes the rows of version {ancestor.version}. "
                f"Define upgrade() here, for each version that a cluster may come from; it may do nothing"
            )


def _tables_of(cls: type[FSM]) -> dict[str, tuple[Any, Any]]:
    own = cls.__dict__.get("__annotations__", {})
    inherited = [
        name for ancestor in reversed(cls.__mro__[1:]) for name in _annotated(ancestor) if name not in cls.drops
    ]
    found = {}
    for name in dict.fromkeys([*inherited, *own]):
        try:
            hint = hint_of(cls, name)
        except NameError as error:
            raise TypeError(
                f"{cls.__name__}: cannot resolve its annotations: {error}; define rows and keys at module level"
            ) from error
        if typing.get_origin(hint) is ClassVar:
            continue
        if typing.get_origin(hint) is not Table:
            raise TypeError(f"{cls.__name__}.{name}: an FSM's state is tables; annotate it as Table[key, row]")
        if hasattr(FSM, name):
            raise TypeError(f"{cls.__name__}.{name}: each FSM has its own {name!r}; give the table another name")
        if len(typing.get_args(hint)) != 2:
            raise TypeError(f"{cls.__name__}.{name}: a table has a key and a row: Table[key, row]")
        found[name] = typing.get_args(hint)
    return found


def _table_schemas(where: str, key_hint: Any, row_hint: Any) -> tuple[Schema, Schema]:
    found = []
    for what, hint in (("key", key_hint), ("row", row_hint)):
        try:
            schema = schema_of(hint)
        except TypeError as error:
            raise TypeError(f"{where}: its {what} cannot be stored: {error}") from error
        if schema.traits & MUTABLE:
            path = [path for path, node in walk(schema, what) if node.traits & MUTABLE][-1]
            raise TypeError(
                f"{where}: its {path} could change after it was stored; use tuple instead of list, Mapping instead of "
                "dict, and specific immutable types instead of Any"
            )
        found.append(schema)
    key, row = found
    if key is not NONE and not has_order(key):
        raise TypeError(
            f"{where}: its keys have no order; use int, str, bytes, bool, UUID, date, time, datetime, timedelta, IntEnum "
            "or StrEnum, tuples of these, or dataclasses with order=True which compare all their fields. Floats, "
            "Decimals and unions cannot be keys, because two of them may not compare, or be equal with different bytes"
        )
    return key, row


def _annotated(ancestor: type) -> Iterable[str]:
    return () if ancestor in (FSM, object) else vars(ancestor).get("__annotations__", ())


def _handlers_of(
    cls: type[FSM],
) -> tuple[dict[tuple[str, type[Message[Any]]], Callable[..., Any]], tuple[Callable[..., None], ...]]:
    found: dict[tuple[str, type[Message[Any]]], Callable[..., Any]] = {}
    ended = []
    made_by: dict[tuple[str, type[Message[Any]]], type] = {}
    for name, (function, marks, owner) in _marked(cls).items():
        for role, kind in marks:
            where = f"{cls.__name__}.{name}"
            if inspect.iscoroutinefunction(function):
                raise TypeError(f"{where}: a handler cannot be async: it runs inside the log, and answers at once")
            arguments = len(parameters_of(function))
            if arguments not in _ARGUMENTS[role]:
                counts = " or ".join(map(str, _ARGUMENTS[role]))
                raise TypeError(f"{where}: @{role} handlers take {counts} parameters, self included")
            if kind is None:
                ended.append(function)
                continue
            if "fsm" in [field.name for field in message_schema(kind).fields] and kind.fsm != cls.fsm_name:
                raise TypeError(f"{kind.__name__}.fsm: tauraft uses this attribute; give the field another name")
            if getattr(kind, "fsm", None) != cls.fsm_name:
                raise TypeError(
                    f"{where}: {kind.__name__} belongs to {getattr(kind, 'fsm', None)!r}, not {cls.fsm_name!r}"
                )
            if not issubclass(kind, Query if role == "answers" else Command):
                raise TypeError(f"{where}: @{role} does not take {kind.__name__}")
            other = made_by.get((role, kind))
            if other is owner:
                raise TypeError(f"{where}: {kind.__name__} has a handler already")
            if other is not None and issubclass(other, owner):
                continue  # a later version has another handler for it
            made_by[role, kind] = owner
            answer_schema(kind)
            found[role, kind] = function
            if (role, arguments) == ("answers", 2):
                found[role, kind] = _without_context(function)
            elif role == "applies" and kind.by_timer:
                found[role, kind] = _by_timer_alone(function)
    by_tag: dict[str, type[Message[Any]]] = {}
    for role, kind in found:
        if role == "withdraws" and ("applies", kind) not in found:
            raise TypeError(f"{cls.__name__}: {kind.__name__} is withdrawn but never applied")
        other = by_tag.setdefault(kind.tag, kind)
        if other is not kind:
            raise TypeError(f"{cls.__name__}: {why_not_both(other, kind)}")
    return found, tuple(ended)


def why_not_both(one: type[Message[Any]], other: type[Message[Any]]) -> str:
    """Two classes with one tag: whatever is sent as one of them would arrive as the other."""
    said = " and ".join(f"{kind.__module__}.{kind.__qualname__}" for kind in (one, other))
    return (
        f"{said} are both sent as {one.fsm}/{one.tag}: use one class in all versions, or, if they are different messages, give one of them "
        f"another name, with fsm={one.fsm!r}, tag=..."
    )


def _marked(cls: type) -> dict[str, tuple[Callable[..., Any], tuple[Any, ...], type]]:
    """Handlers by their names: the function, what it handles, and the class that defines it. One that replaces another without saying
    what it handles has taken that over, too; None removes it.
    """
    found: dict[str, tuple[Callable[..., Any], tuple[Any, ...], type]] = {}
    for owner in reversed(cls.__mro__):
        for name, function in vars(owner).items():
            inherited = found.get(name, (None, ()))[1]
            marks = getattr(function, "__tauraft__", inherited)
            if function is None:
                found.pop(name, None)
            elif marks:
                found[name] = function, marks, owner
    return found


def _without_context(handler: Callable[[Any, Any], Any]) -> Callable[[Any, Any, QueryContext], Any]:
    return lambda fsm, query, context: handler(fsm, query)


def _by_timer_alone(handler: Callable[[Any, Any, Context], Any]) -> Callable[[Any, Any, Context], Any]:
    def apply(fsm: Any, command: Command[Any], context: Context) -> Any:
        if context.session is not None:
            raise InvalidCommand(f"{command.tag} is sent by timers alone; nothing changed")
        return handler(fsm, command, context)

    return apply


def answer_schema(kind: type[Message[Any]]) -> Schema:
    """Return the schema of a message's answer. Raises ``TypeError`` if that type is missing or not supported."""
    hint = answer_hint(kind)
    try:
        return schema_of(hint)
    except TypeError as error:
        raise TypeError(f"the answer of {kind.__name__}: {error}") from error


def answer_hint(kind: type[Message[Any]]) -> Any:
    """The ``R`` of ``Command[R]`` or ``Query[R]``. Raises ``TypeError`` if it was left out."""
    for ancestor in kind.__mro__:
        for base in ancestor.__dict__.get("__orig_bases__", ()):
            origin = typing.get_origin(base)
            if isinstance(origin, type) and issubclass(origin, Message) and typing.get_args(base):
                hint = typing.get_args(base)[0]
                if not isinstance(hint, TypeVar):
                    return hint
    raise TypeError(
        f"{kind.__name__} does not say what it is answered with: subclass Command[int], Query[str | None], ..."
    )
