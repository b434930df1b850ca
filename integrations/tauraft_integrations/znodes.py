"""A state machine that implements ZooKeeper's tree of znodes, for ``tauraft_integrations.kazoo``.

The tree follows ZooKeeper's rules:

- A znode needs a parent, and the parent numbers its sequential children.
- An ephemeral znode has no children and is deleted when its session ends.
- A znode's version counts its writes.
- The changes in one ``Write`` are atomic.
- Paths are absolute and have no trailing slash, and "/" always exists.

Znodes have no ACLs, because tauraft controls access with the cluster's secret keys.

A refusal has the code ``zookeeper.<number>.<place>``, where ``number`` is ZooKeeper's error code without its sign, and
``place`` is the index of the failed change.
"""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, Final, Literal, NoReturn, TypeAlias

from tauraft.errors import Refused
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
    """Applies a list of znode operations in order and atomically: either all take effect or none does."""

    changes: tuple[Change, ...]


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


NODES: Final = TableName(ZNODES, "nodes", str, Node)


def parent_of(path: str) -> str:
    return path.rpartition("/")[0] or "/"


class Znodes(FSM, name=ZNODES, version=1):
    teardown: ClassVar[int] = 90  # when a session ends, its ephemeral znodes are deleted with its keys, after its locks
    nodes: Table[str, Node]
    names: Table[tuple[str, str], None]  # (parent's path, name)
    ephemerals: Table[tuple[int, str], None]  # (session, path)

    @applies(Write)
    def write(self, command: Write, context: Context) -> tuple[Changed, ...]:
        return tuple([self._change(place, change, context) for place, change in enumerate(command.changes)])

    @answers(Look)
    def look(self, query: Look, context: QueryContext) -> Seen:
        node = self._node(query.path)
        names = (name for (_, name), _ in self.names.under(query.path)) if query.with_children else ()
        return Seen(context.revision, node, tuple(names))

    @session_ended
    def delete_ephemerals(self, session: int, context: Context) -> None:
        for (_, path), _ in list(self.ephemerals.under(session)):
            self._delete(path, context)

    def _change(self, place: int, change: Change, context: Context) -> Changed:
        if change.kind == "create":
            return self._create(place, change, context)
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

    def _create(self, place: int, change: Change, context: Context) -> Changed:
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
        owner = (context.session or 0) if change.ephemeral else 0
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
