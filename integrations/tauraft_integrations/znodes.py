"""ZooKeeper's tree of nodes as a state machine, for ``tauraft_integrations.kazoo``.

It decides as a ZooKeeper server does: a node needs its parent, a parent numbers its sequential children, ephemeral nodes end with the
session that made them and have no children, versions count writes, and of several changes in one ``Write`` all take effect or none. Paths are
absolute and without a slash at their end; "/" is always there. Nodes have no access lists: who may use a cluster is said by its keys.

A refusal has the code ``zookeeper.<number>.<place>``: ZooKeeper's own number of the error, without its sign, and which change it was.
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
    """Revisions stand for ZooKeeper's transaction ids. ``owner``: the session with which it ends, or 0. ``next_child``: the number of the
    next sequential one. Instants are of the cluster's wall clock.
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
    """``version``: which it must have to be deleted, set or checked."""

    kind: Kind
    path: str
    data: bytes | None = b""
    version: int = ANY_VERSION
    ephemeral: bool = False
    sequence: bool = False


@dataclass(frozen=True, slots=True)
class Changed:
    """``node``: as it is afterwards; of a deleted one, as it was."""

    path: str
    node: Node


@dataclass(frozen=True, slots=True)
class Write(Command[tuple[Changed, ...]], fsm=ZNODES):
    """All changes or none, in this order."""

    changes: tuple[Change, ...]


@dataclass(frozen=True, slots=True)
class Seen:
    """``node`` None: there is none at ``revision``. ``children``: their names, if they were asked for."""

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
    teardown: ClassVar[int] = 90  # with a session's keys, after its locks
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
            # As ZooKeeper, which numbers by how many children were ever made, sequential or not.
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
