"""The commands, queries and results of read-write locks.

``tauraft_primitives.locks.messages`` explains the fields ``party`` and ``attempt``.
"""

from __future__ import annotations

import dataclasses
from typing import Annotated, Final, Literal, TypeAlias

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, one_of
from tauraft.fsm.holds import Grant, QueuePosition
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

RWLOCKS: Final = "tauraft.rwlocks"
Mode: TypeAlias = Literal["read", "write"]


@dataclasses.dataclass(frozen=True, slots=True)
class RwLockInfo:
    """The state of a read-write lock. ``waiters`` lists both readers and writers, in queue order."""

    name: str
    readers: tuple[Owner, ...]
    writer: Owner | None
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class AcquireRw(Checked, Command[Grant], fsm=RWLOCKS, touches="name"):
    """Wait for a read-write lock, and acquire it in shared (``read``) or exclusive (``write``) mode."""

    name: Name
    mode: Annotated[Mode, one_of(Mode)]
    who: Owner = NOBODY
    patience: float | None = None
    party: int = 0
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ReleaseRw(Command[None], fsm=RWLOCKS, touches="name"):
    """Release a read-write lock. Raises ``NotHolder`` unless ``token`` holds it."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackRw(Command[None], fsm=RWLOCKS, touches="name"):
    """Release the lock granted to this session's ``AcquireRw`` with the same ``attempt`` number, if any."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Downgrade(Command[None], fsm=RWLOCKS, touches="name"):
    """Atomically turn a write lock into a read lock with the same token. Does nothing to a read lock."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class RwInfo(Query[RwLockInfo], fsm=RWLOCKS, touches="name"):
    name: str


@dataclass(frozen=True, slots=True)
class HoldsRw(Query[bool], fsm=RWLOCKS, touches="name"):
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class RwStanding(Query[QueuePosition | None], fsm=RWLOCKS, touches="name"):
    """Return a waiter's position in the queue, or None. The result's ``holder`` is the oldest current holder."""

    name: str
    session: int
    attempt: int
