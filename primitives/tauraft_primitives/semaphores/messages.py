"""The commands, queries and results of semaphores.

``tauraft_primitives.locks.messages`` explains the field ``attempt``.
"""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Annotated, Final, TypeAlias

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, check_count
from tauraft.fsm.holds import Grant, QueuePosition
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

SEMAPHORES: Final = "tauraft.semaphores"
MAX_PERMITS: Final = 1_000_000


Permits: TypeAlias = Annotated[int, partial(check_count, most=MAX_PERMITS)]


@dataclasses.dataclass(frozen=True, slots=True)
class SemaphoreInfo:
    """The state of a semaphore.

    ``permits`` is the lowest size among its holders. ``available`` is negative if it was resized to fewer permits than
    are held.
    """

    name: str
    permits: int
    available: int
    holders: tuple[Owner, ...]
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class AcquirePermits(Checked, Command[Grant], fsm=SEMAPHORES, touches="name"):
    """Wait for ``count`` permits, and acquire them.

    ``permits`` is the caller's size for the semaphore, that is, its total number of permits. The request waits until
    it fits into that size and into the size of every holder. ``Resize`` overrides those sizes.
    """

    name: Name
    permits: Permits
    count: Permits = 1
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ReleasePermits(Command[None], fsm=SEMAPHORES, touches="name"):
    """Release permits. Raises ``NotHolder`` unless ``token`` holds permits of this semaphore."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackPermits(Command[None], fsm=SEMAPHORES, touches="name"):
    """Release the permits granted to this session's ``AcquirePermits`` with the same ``attempt`` number, if any."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Resize(Checked, Command[None], fsm=SEMAPHORES, touches="name"):
    """Change a semaphore's total number of permits.

    Current holders keep their permits. After a reduction, waiters get no permits until the number in use has dropped
    far enough.

    ``old_permits`` is the size that callers pass, which the new size replaces. The cluster may not know it, for example
    because its record of the semaphore was evicted.
    """

    name: Name
    permits: Permits
    old_permits: Permits | None = dataclasses.field(default=None, metadata={"tauraft_level": 4})


@dataclass(frozen=True, slots=True)
class PermitsInfo(Query[SemaphoreInfo | None], fsm=SEMAPHORES, touches="name"):
    """Return the state of a semaphore, or None if it has not been used."""

    name: str


@dataclass(frozen=True, slots=True)
class HoldsPermits(Query[bool], fsm=SEMAPHORES, touches="name"):
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class PermitsStanding(Query[QueuePosition | None], fsm=SEMAPHORES, touches="name"):
    """Return a waiter's position in the queue, or None. The result's ``holder`` is the oldest current holder."""

    name: str
    session: int
    attempt: int
