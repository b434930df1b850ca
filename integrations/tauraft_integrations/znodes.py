"""A state machine that implements ZooKeeper's tree of znodes, for ``tauraft_integrations.kazoo``.

The tree follows ZooKeeper's rules:

- A znode needs a parent, and the parent numbers its sequential children.
- An ephemeral znode has no children and is deleted when its session ends.
- A session ends when it is closed, or when its timeout has passed without a renewal or an election (SAFETY 96).
  ``kazoo_dead_sessions`` ends it despite elections if its process has died on the host of the only voter.
- A znode's version counts its writes.
- The changes in one ``Write`` are atomic.
- Paths are absolute and have no trailing slash, and "/" always exists.

A *connection* is the tauraft session through which a ZooKeeper session is used. In a log below cluster level 5,
there are no ZooKeeper sessions, and an ephemeral znode belongs to the connection itself.

Znodes have no ACLs, because tauraft controls access with the cluster's secret keys.

A refused change has the code ``zookeeper.<number>.<place>``, where ``number`` is ZooKeeper's error code without its
sign, and ``place`` is the index of the failed change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field, replace
from hashlib import sha256
from typing import ClassVar, Final, Literal, NoReturn, TypeAlias

from tauraft.errors import InvalidArgument, Refused
from tauraft.fsm import FSM, Command, Context, Query, QueryContext, Table, TableName, answers, applies, session_ended
from tauraft.hookspecs import hookimpl
from tauraft.records import dataclass

ZNODES: Final = "tauraft.znodes"
ANY_VERSION: Final = -1

NO_NODE: Final = 101
BAD_VERSION: Final = 103
NO_CHILDREN_FOR_EPHEMERALS: Final = 108
NODE_EXISTS: Final = 110
NOT_EMPTY: Final = 111
BAD_ARGUMENTS: Final = 8

SESSION_EXPIRED: Final = "zookeeper-session-expired"
SESSION_MOVED: Final = "zookeeper-session-moved"

HAS_SESSIONS: Final = 5  # the cluster level
HAS_STAMPS: Final = 6
MAX_SESSION_S: Final = 3_600.0
RENEWAL_COVERS_S: Final = 0.5  # requests need no renewal of their own for this long, so most reads stay out of the log
TICK_S: Final = 2.0  # ZooKeeper rounds each deadline up to its ``tickTime``, and this is the usual one
DRIFT: Final = 1.01  # how much faster than a client's clock the cluster's clock may run

Kind: TypeAlias = Literal["create", "delete", "set", "check"]


@dataclass(frozen=True, slots=True)
class Node:
    """A znode's data and metadata.

    Revisions take the place of ZooKeeper's transaction ids, and times come from the cluster's wall clock. ``owner`` is
    the session of an ephemeral node, or 0. ``next_child`` is the number for the next sequential child.
    """

    data: bytes | None = b""
    created_revision: int = 0
    revision: int = 0
    created_ns: int = 0
    modified_ns: int = 0
    version: int = 0
    owner: int = 0
    children: int = 0
    next_child: int = 0
    children_version: int = 0
    children_revision: int = 0


@dataclass(frozen=True, slots=True)
class Change:
    """One operation on a znode.

    A delete, set or check succeeds only if ``version`` is the znode's current version, or is ``ANY_VERSION``.
    """

    kind: Kind
    path: str
    data: bytes | None = b""
    version: int = ANY_VERSION
    ephemeral: bool = False
    sequence: bool = False


@dataclass(frozen=True, slots=True)
class Changed:
    """The result of one znode operation. ``node`` is the state afterwards or, for a deleted node, its last state."""

    path: str
    node: Node


@dataclass(frozen=True, slots=True)
class Write(Command[tuple[Changed, ...]], fsm=ZNODES):
    """Applies a list of znode operations in order and atomically: either all take effect or none does.

    ``session`` is the ZooKeeper session. If it is 0, ephemeral znodes belong to the connection.
    """

    changes: tuple[Change, ...]
    session: int = field(default=0, metadata={"tauraft_level": HAS_SESSIONS})


@dataclass(frozen=True, slots=True)
class Stamp:
    """A process, and a time on the monotonic clock named ``clock``. ``host`` names the process's data directory."""

    host: str
    process: str
    at_ns: int
    clock: str = ""

    def after(self, delay_ns: int) -> int:
        return min(self.at_ns + delay_ns, 2**63 - 1)  # a row cannot store more


@dataclass(frozen=True, slots=True)
class Connect(Command[int], fsm=ZNODES, level=HAS_SESSIONS, declares=True):
    """Renews a session, moves it to the sender's connection, and returns its id.

    If ``session`` is 0, this opens a new session. With ``converts``, it is the id of the sender's connection, and the
    new session takes over that id and the connection's ephemeral znodes. ``sent`` says who sent this, and when.
    """

    session: int
    password: bytes
    timeout_s: float
    converts: bool = False
    sent: Stamp | None = field(default=None, metadata={"tauraft_level": HAS_STAMPS})
    _is_redeclared: ClassVar[bool] = False  # another cluster could revive the session without its znodes
    _authorized_as = Write.tag

    def __post_init__(self) -> None:
        if not 0 < self.timeout_s <= MAX_SESSION_S:
            raise InvalidArgument(
                f"a session's timeout must be more than 0 and at most {MAX_SESSION_S:g} s, got {self.timeout_s}",
                option="timeout_s",
            )


@dataclass(frozen=True, slots=True)
class CloseSession(Command[None], fsm=ZNODES, level=HAS_SESSIONS, declares=True):
    session: int
    password: bytes
    _is_redeclared: ClassVar[bool] = False
    _authorized_as = Write.tag


@dataclass(frozen=True, slots=True)
class EndDeadSession(Command[None], fsm=ZNODES, level=HAS_STAMPS, declares=True):
    """Ends a session if the process in ``dead`` was the last to renew it, and its timeout had passed by that time."""

    session: int
    dead: Stamp
    _is_redeclared: ClassVar[bool] = False
    _authorized_as = Write.tag


@dataclass(frozen=True, slots=True)
class MoveDeadline(Command[None], fsm=ZNODES, level=HAS_STAMPS, declares=True):
    """Restarts a session's timeout at ``now``, on another clock, if its deadline is still ``due``.

    The sender must take the time after it has read ``due``.
    """

    session: int
    due: Stamp
    now: Stamp
    _is_redeclared: ClassVar[bool] = False
    _authorized_as = Write.tag


@dataclass(frozen=True, slots=True)
class ExpireSession(Command[None], fsm=ZNODES, level=HAS_SESSIONS, by_timer=True, declares=True):
    session: int


@dataclass(frozen=True, slots=True)
class Session:
    """A ZooKeeper session. Only its timer has the deadline, so that renewals add nothing to the table's history."""

    password_hash: bytes
    lifetime_ns: int


@dataclass(frozen=True, slots=True)
class Seen:
    """The result of reading a znode at ``revision``.

    ``node`` is None if it does not exist. ``children`` holds the names of its children, if they were requested.
    """

    revision: int
    node: Node | None
    children: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Look(Query[Seen], fsm=ZNODES):
    path: str
    with_children: bool = False


@dataclass(frozen=True, slots=True)
class ListDeadlines(Query[tuple[tuple[int, Stamp], ...]], fsm=ZNODES, level=HAS_STAMPS):
    """Lists the sessions that only processes of ``host`` have renewed, each with its last process and its deadline."""

    host: str
    _authorized_as = Look.tag


NODES: Final = TableName(ZNODES, "nodes", str, Node)


def parent_of(path: str) -> str:
    return path.rpartition("/")[0] or "/"


class Znodes(FSM, name=ZNODES, version=1):
    teardown: ClassVar[int] = 90  # when a session ends, its ephemeral znodes are deleted with its keys, after its locks
    nodes: Table[str, Node]
    names: Table[tuple[str, str], None]  # (parent's path, name)
    ephemerals: Table[tuple[int, str], None]  # (session, path)
    sessions: Table[int, Session]
    connections: Table[int, int]  # by session; a session without a connection only waits for its timeout
    terms: Table[int, int]  # the latest Raft term, and the cluster time at which it was first seen here
    converted: Table[int, None]  # the connections whose id a session has taken over
    # The connections that have created an ephemeral znode. A restored cluster recognizes a hold by a row that ends with
    # the sender's tauraft session (SAFETY 55).
    holders: Table[int, None]
    deadlines: Table[int, Stamp]  # by session, for as long as all its renewals have come from one host
    added_at_level: ClassVar[Mapping[str, int]] = {
        **dict.fromkeys(("sessions", "connections", "terms", "converted", "holders"), HAS_SESSIONS),
        "deadlines": HAS_STAMPS,
    }
    cleared_by_restore: ClassVar[tuple[str, ...]] = ("connections", "deadlines")

    @applies(Write)
    def write(self, command: Write, context: Context) -> tuple[Changed, ...]:
        connection = context.session or 0
        if command.session:
            self._check_session(command.session)
            if self.connections[command.session] != connection:
                raise Refused(SESSION_MOVED, f"session {command.session} uses another connection; nothing changed")
            if any(change.ephemeral for change in command.changes):
                self.holders[connection] = None
        session = command.session or connection
        return tuple([self._change(place, change, session, context) for place, change in enumerate(command.changes)])

    @applies(Connect, uses_reserve=True)
    def connect(self, command: Connect, context: Context) -> int:
        session, connection = command.session, context.session or 0
        if not session:
            session = context.new_revision()
        elif command.converts and session == connection and connection not in self.converted:
            self.converted[connection] = None
        else:
            self._check_session(session, command.password)
        lifetime_ns = int((command.timeout_s + RENEWAL_COVERS_S + TICK_S) * DRIFT * 1e9)
        self._note_deadline(session, command.sent, lifetime_ns)
        row = Session(sha256(command.password).digest(), lifetime_ns)
        if (self.sessions.get(session), self.connections.get(session)) != (row, connection):
            self.sessions[session], self.connections[session] = row, connection
        self._note_term(context)
        context.schedule(str(session), context.now_ns + lifetime_ns, ExpireSession(session))
        return session

    @applies(CloseSession)
    def close_session(self, command: CloseSession, context: Context) -> None:
        self._check_session(command.session, command.password)
        self._end(command.session, context)

    @applies(EndDeadSession, uses_reserve=True)
    def end_dead_session(self, command: EndDeadSession, context: Context) -> None:
        due, dead = self.deadlines.get(command.session), command.dead
        if due is not None and replace(due, at_ns=dead.at_ns) == dead and due.at_ns <= dead.at_ns:
            self._end(command.session, context)

    @applies(MoveDeadline, uses_reserve=True)
    def move_deadline(self, command: MoveDeadline, context: Context) -> None:
        if self.deadlines.get(command.session) == command.due:
            at_ns = command.now.after(self.sessions[command.session].lifetime_ns)
            self.deadlines[command.session] = replace(command.due, at_ns=at_ns, clock=command.now.clock)

    @answers(ListDeadlines)
    def list_deadlines(self, query: ListDeadlines, context: QueryContext) -> tuple[tuple[int, Stamp], ...]:
        return tuple((session, due) for session, due in self.deadlines.items() if due.host == query.host)

    @applies(ExpireSession, uses_reserve=True)
    def expire_session(self, command: ExpireSession, context: Context) -> None:
        self._note_term(context)
        earliest_ns = self.terms[context.term] + self.sessions[command.session].lifetime_ns
        if earliest_ns > context.now_ns:
            context.schedule(str(command.session), earliest_ns, command)
        else:
            self._end(command.session, context)

    @answers(Look)
    def look(self, query: Look, context: QueryContext) -> Seen:
        node = self._node(query.path)
        names = (name for (_, name), _ in self.names.under(query.path)) if query.with_children else ()
        return Seen(context.revision, node, tuple(names))

    @session_ended
    def disconnect(self, connection: int, context: Context) -> None:
        self.holders.pop(connection, None)
        self.converted.pop(connection, None)
        if connection not in self.sessions:
            self._delete_ephemerals(connection, context)

    def _check_session(self, session: int, password: bytes | None = None) -> None:
        """Raise ``Refused`` unless the session may still be used."""
        row = self.sessions.get(session)
        if row is None:
            why = "has timed out or was closed"
        elif session not in self.connections:
            why = "was opened before the cluster was restored"
        elif password is not None and sha256(password).digest() != row.password_hash:
            why = "has another password"
        else:
            return
        raise Refused(SESSION_EXPIRED, f"session {session} {why}; nothing changed")

    def _note_deadline(self, session: int, sent: Stamp | None, lifetime_ns: int) -> None:
        before = self.deadlines.get(session) if session in self.sessions else sent
        if before is None:
            return
        if sent is None or (sent.host, sent.clock) != (before.host, before.clock):
            del self.deadlines[session]
        else:
            # A renewal whose sender gave up on it can be applied after a later one.
            self.deadlines[session] = replace(sent, at_ns=max(before.at_ns, sent.after(lifetime_ns)))

    def _note_term(self, context: Context) -> None:
        if context.term not in self.terms:
            for term in list(self.terms):
                del self.terms[term]
            self.terms[context.term] = context.now_ns

    def _end(self, session: int, context: Context) -> None:
        del self.sessions[session]
        self.connections.pop(session, None)
        if session in self.deadlines:
            del self.deadlines[session]
        context.cancel(str(session))
        self._delete_ephemerals(session, context)

    def _delete_ephemerals(self, session: int, context: Context) -> None:
        for (_, path), _ in list(self.ephemerals.under(session)):
            self._delete(path, context)

    def _change(self, place: int, change: Change, session: int, context: Context) -> Changed:
        if change.kind == "create":
            return self._create(place, change, session, context)
        path, node = change.path, self._node(change.path)
        if node is None:
            _refuse(NO_NODE, place, f"there is no node {path}")
        if change.version not in (ANY_VERSION, node.version):
            _refuse(BAD_VERSION, place, f"{path} has version {node.version}, not {change.version}")
        if change.kind == "delete":
            if path == "/":
                _refuse(BAD_ARGUMENTS, place, "the root cannot be deleted")
            if node.children:
                _refuse(NOT_EMPTY, place, f"{path} has {node.children} children")
            self._delete(path, context)
        elif change.kind == "set":
            node = replace(
                node,
                data=change.data,
                version=node.version + 1,
                revision=context.revision,
                modified_ns=context.wall_ns,
            )
            self.nodes[path] = node
        return Changed(path, node)

    def _create(self, place: int, change: Change, session: int, context: Context) -> Changed:
        above = parent_of(change.path)
        parent = self._node(above)
        if parent is None:
            _refuse(NO_NODE, place, f"there is no node {above}")
        if parent.owner:
            _refuse(NO_CHILDREN_FOR_EPHEMERALS, place, f"{above} is ephemeral")
        path = f"{change.path}{parent.next_child:010d}" if change.sequence else change.path
        if self._node(path) is not None:
            _refuse(NODE_EXISTS, place, f"there is a node {path} already")
        revision, now_ns = context.revision, context.wall_ns
        owner = session if change.ephemeral else 0
        node = Node(change.data, revision, revision, now_ns, now_ns, owner=owner, children_revision=revision)
        self.nodes[path] = node
        self.names[above, path.rpartition("/")[2]] = None
        if owner:
            self.ephemerals[owner, path] = None
        self._count(above, parent, 1, context)
        return Changed(path, node)

    def _delete(self, path: str, context: Context) -> None:
        node, above = self.nodes.pop(path), parent_of(path)
        del self.names[above, path.rpartition("/")[2]]
        if node.owner:
            del self.ephemerals[node.owner, path]
        self._count(above, self.nodes[above], -1, context)

    def _count(self, path: str, parent: Node, more: int, context: Context) -> None:
        self.nodes[path] = replace(
            parent,
            children=parent.children + more,
            # As in ZooKeeper, the sequence number counts all children that were ever created, sequential or not.
            next_child=parent.next_child + (more > 0),
            children_version=parent.children_version + 1,
            children_revision=context.revision,
        )

    def _node(self, path: str) -> Node | None:
        return self.nodes.get(path) or (Node() if path == "/" else None)


def _refuse(number: int, place: int, why: str) -> NoReturn:
    raise Refused(f"zookeeper.{number}.{place}", f"{why}; nothing changed")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [Znodes]
