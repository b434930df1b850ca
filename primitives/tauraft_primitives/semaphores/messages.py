"""What the semaphore handle sends. ``party`` and ``attempt`` as in ``tauraft_primitives.locks.messages``."""

from __future__ import annotations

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


@dataclass(frozen=True, slots=True)
class SemaphoreInfo:
    """The state of a semaphore. ``available`` is below 0 while more permits are held than a smaller ``resize`` allows."""

    name: str
    permits: int
    available: int
    holders: tuple[Owner, ...]
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class AcquirePermits(Checked, Command[Grant], fsm=SEMAPHORES):
    """Waits for its turn. ``permits``: what the caller believes the semaphore has in all; ``Mismatch`` if it has not."""

    name: Name
    permits: Permits
    count: Permits = 1
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ReleasePermits(Command[None], fsm=SEMAPHORES):
    """Refuses with ``NotHolder`` unless ``token`` holds permits of it."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackPermits(Command[None], fsm=SEMAPHORES):
    """Frees what that attempt of the session was granted, if anything."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Resize(Checked, Command[None], fsm=SEMAPHORES):
    """From now on there are ``permits``. Takes none from its holder: with fewer, new ones are given when enough came back."""

    name: Name
    permits: Permits


@dataclass(frozen=True, slots=True)
class PermitsInfo(Query[SemaphoreInfo | None], fsm=SEMAPHORES):
    """None: nobody has used it yet."""

    name: str


@dataclass(frozen=True, slots=True)
class HoldsPermits(Query[bool], fsm=SEMAPHORES):
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class PermitsStanding(Query[QueuePosition | None], fsm=SEMAPHORES):
    """Of an acquire that waits; ``holder``: who has held permits the longest."""

    name: str
    session: int
    attempt: int
