"""The row types of the queue tables that clients do not watch."""

from __future__ import annotations

from typing import TypeAlias

from tauraft.fsm import Ticket
from tauraft.records import dataclass
from tauraft_primitives.queues.messages import Claimed

Key: TypeAlias = tuple[str, str]  # queue, id
Place: TypeAlias = tuple[str, int, int]  # queue, -priority, order: sorts items in delivery order


@dataclass(frozen=True, slots=True)
class Content:
    """An item's body and headers. They have their own row so that a state change does not rewrite them."""

    body: bytes
    headers: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class Waiter:
    """A claim request that is waiting for an item. If ``groups`` is None, it accepts any item.

    From cluster level 7 on, ``heard_term`` and ``heard_revision`` say when its worker was last known to be alive.
    """

    ticket: Ticket[tuple[Claimed, ...]]
    count: int
    visibility_ns: int
    groups: tuple[str, ...] | None
    heard_term: int = 0
    heard_revision: int = 0
