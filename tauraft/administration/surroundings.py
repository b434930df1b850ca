"""What the administration of a replica is given by its node. A replica that is alone has none of it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeAlias

import trio

from tauraft.records import dataclass
from tauraft.replica import LeaderInfo
from tauraft.types import Sample

AskMember: TypeAlias = Callable[[LeaderInfo, str, dict[str, Any]], Awaitable[Any]]


async def _nothing(addresses: Sequence[str]) -> Mapping[str, Any]:
    return {}


@dataclass(frozen=True, slots=True)
class Surroundings:
    """``forward`` calls a member, of this cluster or another one, on behalf of a client; ``ask`` calls one on behalf of this member.
    ``invite`` asks a node to join this cluster. ``key_names``: the shared keys that this node accepts. ``measurements``: of this namespace.
    ``look_around`` greets all that can be found. ``facts_of_node``: about the node, and which of these addresses it can reach.
    """

    forward: AskMember | None = None
    ask: AskMember | None = None
    invite: Callable[[str, Sequence[str]], Awaitable[bool]] | None = None
    key_names: Callable[[], Sequence[str]] = tuple
    measurements: Callable[[], Sequence[Sample]] = tuple
    look_around: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    facts_of_node: Callable[[Sequence[str]], Awaitable[Mapping[str, Any]]] = _nothing
