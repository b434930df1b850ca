"""Defines the services that a node provides to the administration of its replicas."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import trio

from tauraft.records import dataclass
from tauraft.server.replica import LeaderInfo, Roster
from tauraft.types import Sample

if TYPE_CHECKING:
    from tauraft.server.administration.members.stopping import Stopping

AskMember: TypeAlias = Callable[[LeaderInfo, str, dict[str, Any]], Awaitable[Any]]


class Recoverer(Protocol):
    """The part of a node that begins a new cluster from its own disk (``node.live_recovery``)."""

    def must_be_possible(self) -> None: ...
    async def compare_with_backups(self, roster: Roster) -> Mapping[str, Any]: ...
    def request(self, successor: bytes, arguments: Mapping[str, Any], description: Mapping[str, Any]) -> None: ...
    def outcome(self, successor: bytes) -> Mapping[str, Any] | None: ...


async def _nothing(addresses: Sequence[str]) -> Mapping[str, Any]:
    return {}


@dataclass(frozen=True, slots=True)
class NodeServices:
    """The node's services. The defaults suit a replica without a node, as in tests.

    - ``forward`` calls a member of this or another cluster on behalf of a client.
    - ``ask`` calls a member on behalf of this member.
    - ``invite`` asks a node to join this cluster.
    - ``key_names`` lists the shared keys that this node accepts.
    - ``measurements`` returns the metrics of this namespace.
    - ``look_around`` contacts every member, and every node that discovery can find.
    - ``facts_of_node`` describes the node, including which of the given addresses it can reach.
    - ``stopping_of_node`` returns the ``Stopping`` of each namespace that the node runs.
    - ``recoverer`` carries out `tauraft recover`.
    - ``await_successor`` makes the node join the cluster with this id when it meets it, unless it finds a leader first.
    """

    forward: AskMember | None = None
    ask: AskMember | None = None
    invite: Callable[[str, Sequence[str]], Awaitable[bool]] | None = None
    key_names: Callable[[], Sequence[str]] = tuple
    measurements: Callable[[], Sequence[Sample]] = tuple
    look_around: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    facts_of_node: Callable[[Sequence[str]], Awaitable[Mapping[str, Any]]] = _nothing
    stopping_of_node: Callable[[], Mapping[str, Stopping]] = dict
    recoverer: Recoverer | None = None
    await_successor: Callable[[bytes], None] = lambda cluster_id: None
