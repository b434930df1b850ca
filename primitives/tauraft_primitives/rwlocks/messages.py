"""What the handle of a lock for readers and writers sends. ``party`` and ``attempt`` as in ``tauraft_primitives.locks.messages``."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, one_of
from tauraft.fsm.holds import Grant, QueuePosition
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

RWLOCKS: Final = "tauraft.rwlocks"
Mode: TypeAlias = Literal["read", "write"]


@dataclass(frozen=True, slots=True)
class RwLockInfo:
    """The state of a lock for readers and writers. ``waiters``: both kinds, in the order in which they will get it."""

    name: str
    readers: tuple[Owner, ...]
    writer: Owner | None
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class AcquireRw(Checked, Command[Grant], fsm=RWLOCKS):
    """Waits for its turn: ``read`` together with other readers, ``write`` alone."""

    name: Name
    mode: Annotated[Mode, one_of(Mode)]
    who: Owner = NOBODY
    patience: float | None = None
    party: int = 0
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ReleaseRw(Command[None], fsm=RWLOCKS):
    """Refuses with ``NotHolder`` unless ``token`` holds it."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackRw(Command[None], fsm=RWLOCKS):
    """Frees what that attempt of the session was granted, if anything."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Downgrade(Command[None], fsm=RWLOCKS):
    """From writer to reader with nobody in between; the token stays. Of a reader: nothing changes."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class RwInfo(Query[RwLockInfo], fsm=RWLOCKS):
    name: str


@dataclass(frozen=True, slots=True)
class HoldsRw(Query[bool], fsm=RWLOCKS):
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class RwStanding(Query[QueuePosition | None], fsm=RWLOCKS):
    """Of an acquire that waits; ``holder``: who has held it the longest."""

    name: str
    session: int
    attempt: int
