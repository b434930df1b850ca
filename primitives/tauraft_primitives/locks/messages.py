"""The messages of locks.

A *party* is a task or thread of a session, by a number of the client's own. Deadlocks are looked for between parties, as two threads of one
process need not wait for each other. An *attempt* is the number of one acquire. By it the cluster frees what was granted to a caller that
gave up before it knew its token.
"""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import Annotated, Final, TypeAlias

from tauraft.errors import InvalidArgument, TooLarge
from tauraft.fsm import Command, Query, TableName, Ticket
from tauraft.fsm.checks import Checked, Name, Seconds, check_name, check_seconds, check_text
from tauraft.fsm.holds import Grant as Grant, Priority, QueuePosition as QueuePosition, WouldWait as WouldWait
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

LOCKS: Final = "tauraft.locks"
MAX_NAMES: Final = 256  # of one lock_all
MAX_REASON_BYTES: Final = 4_096
MIN_TTL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class LockBreak:
    """An operator took the lock from its ``holder``: who did, when and why."""

    by: Owner
    at: datetime
    reason: str
    holder: Owner
    token: int


@dataclass(frozen=True, slots=True)
class LockInfo:
    """The state of a lock. ``waiters``: in the order in which they will get it. ``last_break``: the last time an
    operator took it from its holder.
    """

    name: str
    holder: Owner | None
    token: int | None
    reason: str | None
    since: datetime | None
    waiters: tuple[Owner, ...]
    last_break: LockBreak | None = None


Reason: TypeAlias = Annotated[str, partial(check_text, most=MAX_REASON_BYTES)]
Ttl: TypeAlias = Annotated[float, partial(check_seconds, least=MIN_TTL_S)]


@dataclass(frozen=True, slots=True)
class Acquire(Checked, Command[Grant], fsm=LOCKS):
    """Waits for its turn. ``ttl`` None: the hold lives with the session. ``renews``: its holder renews it.

    ``patience``: seconds the caller will wait, None for ever; with 0 it is refused (``WouldWait``) instead of waiting.
    """

    name: Name
    ttl: Ttl | None = None
    lock_delay: Seconds = 0.0
    priority: Priority = 0
    reason: Reason | None = None
    who: Owner = NOBODY
    renews: bool = False
    patience: float | None = None
    party: int = 0
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class AcquireAll(Checked, Command[Grant], fsm=LOCKS):
    """Waits until all the names can be had together; until then it has none of them. See ``Acquire``."""

    names: tuple[str, ...]
    ttl: Ttl | None = None
    who: Owner = NOBODY
    renews: bool = False
    patience: float | None = None
    party: int = 0
    attempt: int = 0

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        if type(self.names) is not tuple:
            raise TypeError(f"names must be a tuple of str, not {type(self.names).__name__}")
        for name in self.names:
            check_name(name)
        if not self.names or len(set(self.names)) < len(self.names):
            raise InvalidArgument("names: at least one, and each only once; nothing was sent", option="names")
        if len(self.names) > MAX_NAMES:
            raise TooLarge(f"{len(self.names)} names: the limit is {MAX_NAMES}; nothing was sent", option="names")


@dataclass(frozen=True, slots=True)
class Release(Command[None], fsm=LOCKS):
    """Refuses with ``NotHolder`` unless ``token`` holds the lock."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBack(Command[None], fsm=LOCKS):
    """Frees what that attempt of the session was granted, if anything. Sent when a caller was interrupted before it had the token."""

    names: tuple[str, ...]
    attempt: int


@dataclass(frozen=True, slots=True)
class Renew(Command[None], fsm=LOCKS):
    """Starts the ttl of a hold anew. Refuses with ``NotHolder`` when it is lost."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class Break(Checked, Command[int | None], fsm=LOCKS, by_operator=True):
    """An operator takes the lock from its holder. The cluster records who did it, and why.

    The answer is the token of that hold, or None if there is none. The token is invalid at once. The lock is free when the holder, who is
    told by ``AwaitRecall``, gives it back, or when its ttl or session ends (SAFETY 46).

    ``token``: of the hold that the operator saw; ``NotHolder`` if another has the lock by now. None: whoever holds it.
    """

    name: Name
    reason: Reason
    who: Owner = NOBODY
    token: int | None = None

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        if not self.reason:
            raise InvalidArgument("a reason is needed to break a lock; nothing was sent", option="reason")


@dataclass(frozen=True, slots=True)
class AwaitEnd(Command[None], fsm=LOCKS):
    """Waits until that hold has ended and the lock is free for the next in the queue."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class AwaitRecall(Command[tuple[int, ...]], fsm=LOCKS):
    """Waits until another hold of this session than those in ``known`` is broken. The answer: the tokens of all broken ones
    (``tauraft.handle.Recall``)."""

    known: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class HoldEnds(Command[None], fsm=LOCKS, by_timer=True):
    """The ttl of that hold is over."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class DelayEnds(Command[None], fsm=LOCKS, by_timer=True):
    """The lock has cooled down after a lost hold."""

    name: str


@dataclass(frozen=True, slots=True)
class Info(Query[LockInfo], fsm=LOCKS):
    name: str


@dataclass(frozen=True, slots=True)
class ListLocks(Query[tuple[LockInfo, ...]], fsm=LOCKS):
    """Locks that are held, after the name ``after``, in the order of their names."""

    after: str = ""
    limit: int = 100


@dataclass(frozen=True, slots=True)
class Holds(Query[bool], fsm=LOCKS):
    """Whether ``token`` holds the lock."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class AskStanding(Query[QueuePosition | None], fsm=LOCKS):
    """Of an acquire that waits; None: it does not (any more)."""

    name: str
    session: int
    attempt: int


@dataclass(frozen=True, slots=True)
class WaitExplained:
    """``names``: more than one where all of them are wanted together."""

    owner: Owner
    since: datetime
    priority: int
    reason: str | None
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LockExplained:
    """``ends``: what will end the hold, or the present state, in words. Instants are of the cluster's wall clock."""

    info: LockInfo
    ttl: float | None
    renewed: datetime | None
    expires: datetime | None
    lock_delay: float
    cooling: bool
    ends: str
    waits: tuple[WaitExplained, ...]


@dataclass(frozen=True, slots=True)
class ExplainLock(Query[LockExplained], fsm=LOCKS):
    name: str


# ---- the rows of the locks that are held, for those who watch them ----


@dataclass(frozen=True, slots=True)
class Request:
    """A request, which is also kept with the hold. ``is_bounded``: the caller will give up after a timeout."""

    ticket: Ticket[Grant]
    owner: Owner
    names: tuple[str, ...]
    party: int
    attempt: int
    priority: int
    asked_ns: int
    is_bounded: bool
    ttl_ns: int | None
    renews: bool
    delay_ns: int
    reason: str | None

    @property
    def lasts(self) -> bool:
        """Whether only its holder can end it, once it is granted."""
        return self.ttl_ns is None or self.renews


@dataclass(frozen=True, slots=True)
class Hold:
    """``expires_ns``: in cluster time; None: it lasts as long as the session. ``since_ns`` and ``renewed_ns`` are of the wall clock."""

    token: int
    session: int
    since_ns: int
    renewed_ns: int
    expires_ns: int | None
    request: Request
    is_broken: bool = False  # by an operator; its holder has not given it back yet


HOLDS: Final = TableName(LOCKS, "holds", str, Hold)
