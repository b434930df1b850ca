"""The messages of queues, and the rows that can be watched.

A claim is known by its token alone: whoever has the token can acknowledge, extend or end the claim. When the item belongs to somebody else,
or to nobody, these are refused with ``StaleClaim``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from functools import partial
from typing import Annotated, Final, Literal, TypeAlias

from tauraft.errors import TooLarge
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import (
    Checked,
    Duration,
    Name,
    Seconds,
    Value,
    check_count,
    check_name,
    check_seconds,
    utf8_size,
)
from tauraft.records import dataclass
from tauraft.types import Revision

QUEUES: Final = "tauraft.queues"
MAX_HEADERS_BYTES: Final = 16 << 10
MAX_REASON_BYTES: Final = 512
MAX_PRIORITY: Final = (1 << 31) - 1
MAX_CLAIMED_AT_ONCE: Final = 1_000
MAX_GROUPS: Final = 100
# A claim is declared lost here 0.1 s before the cluster ends it, or 3 % of a long visibility.
MIN_VISIBILITY_S: Final = 0.2


def _check_headers(headers: Mapping[str, str], _: str) -> None:
    if not isinstance(headers, Mapping):
        raise TypeError(f"headers is a mapping of str to str, not {type(headers).__name__}")
    size = 0
    for name, value in headers.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise TypeError(f"headers is a mapping of str to str, not of {type(name).__name__}, {type(value).__name__}")
        size += utf8_size(name, "headers") + utf8_size(value, "headers")
    if size > MAX_HEADERS_BYTES:
        raise TooLarge(f"headers of {size} bytes: the limit is {MAX_HEADERS_BYTES}; nothing was sent", option="headers")


Reason: TypeAlias = Annotated[str, partial(check_name, most=MAX_REASON_BYTES)]
Count: TypeAlias = Annotated[int, partial(check_count, most=MAX_PRIORITY)]
Visibility: TypeAlias = Annotated[float, partial(check_seconds, least=MIN_VISIBILITY_S)]


@dataclass(frozen=True, slots=True)
class Enqueued:
    """The result of a put into a queue. ``duplicate``: the queue already has an item with that id, put at ``revision``."""

    id: str
    duplicate: bool
    revision: Revision


@dataclass(frozen=True, slots=True)
class Item:
    """An item of a queue. ``reason``: why it is dead; ``history``: how its last attempts ended, oldest first."""

    id: str
    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict)
    group: str | None = None
    attempts: int = 0
    reason: str | None = None
    history: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class QueueStats:
    """``ready`` includes items that wait behind an earlier item of their group. ``oldest_age``: seconds since the
    oldest item that is ready, delayed or claimed was put; None if there is none.
    """

    ready: int
    delayed: int
    claimed: int
    dead: int
    oldest_age: float | None


@dataclass(frozen=True, slots=True)
class Enqueue(Checked, Command[Enqueued], fsm=QUEUES):
    """Puts one item, unless its ``id`` is in the queue already. ``id`` None: the queue makes one."""

    queue: Name
    body: Value
    id: Name | None = None
    delay: Seconds = 0.0
    priority: Annotated[int, partial(check_count, most=MAX_PRIORITY, least=-MAX_PRIORITY)] = 0
    group: Name | None = None
    dedupe_for: Seconds | None = None
    ttl: Duration | None = None
    headers: Annotated[Mapping[str, str], _check_headers] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Claimed:
    """A claimed item with its fencing ``token``. ``attempts`` includes this one."""

    token: int
    id: str
    body: bytes
    headers: Mapping[str, str]
    group: str | None
    attempts: int


@dataclass(frozen=True, slots=True)
class TakeItems(Checked, Command[tuple[Claimed, ...]], fsm=QUEUES, takes_work=True):
    """Claims up to ``count`` items for ``visibility`` seconds. Where there are none it waits, if it is to ``wait``."""

    queue: Name
    visibility: Visibility = 30.0
    count: Annotated[int, partial(check_count, most=MAX_CLAIMED_AT_ONCE), "n"] = 1
    groups: tuple[str, ...] | None = None
    wait: bool = False

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        if self.groups is not None:
            check_count(len(self.groups), "groups", MAX_GROUPS)
            for group in self.groups:
                check_name(group, "groups")


@dataclass(frozen=True, slots=True)
class Ack(Command[None], fsm=QUEUES):
    """The work on the item is done. In a transaction, its results are stored in the same step."""

    token: int


@dataclass(frozen=True, slots=True)
class Nack(Checked, Command[None], fsm=QUEUES):
    """The item returns to its place, after ``delay``."""

    token: int
    delay: Seconds = 0.0
    reason: Reason | None = None


@dataclass(frozen=True, slots=True)
class GiveBack(Command[None], fsm=QUEUES):
    """Undoes a claim that never reached its caller. The attempt does not count."""

    token: int


@dataclass(frozen=True, slots=True)
class Extend(Checked, Command[tuple[int, ...]], fsm=QUEUES):
    """The claims run out ``seconds`` from now. Answers the tokens of those that are still in force."""

    tokens: tuple[int, ...]
    seconds: Visibility

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        check_count(len(self.tokens), "tokens", MAX_CLAIMED_AT_ONCE)


@dataclass(frozen=True, slots=True)
class Bury(Checked, Command[None], fsm=QUEUES):
    """The item is dead: it is kept, and not claimed again before ``Redrive``."""

    token: int
    reason: Reason


@dataclass(frozen=True, slots=True)
class Pop(Checked, Command[Item | None], fsm=QUEUES):
    """Claims and acknowledges in one step. None: there is nothing."""

    queue: Name


@dataclass(frozen=True, slots=True)
class Declare(Checked, Command[None], fsm=QUEUES, declares=True):
    """Settings of a queue. The last declaration counts."""

    queue: Name
    max_attempts: Count


@dataclass(frozen=True, slots=True)
class Pause(Checked, Command[None], fsm=QUEUES):
    """While ``paused`` nothing is claimed; puts and what is claimed already go on."""

    queue: Name
    paused: bool


@dataclass(frozen=True, slots=True)
class Swept:
    """One step through a queue has changed ``count`` items. ``after``: where to continue, up to ``up_to``; None at the end."""

    count: int
    after: int | None
    up_to: int


@dataclass(frozen=True, slots=True)
class Redrive(Checked, Command[Swept], fsm=QUEUES):
    """Puts at most ``limit`` dead items again, in steps, of those put until revision ``up_to`` (None: until now)."""

    queue: Name
    limit: Annotated[int, partial(check_count, most=MAX_PRIORITY), "n"]
    after: int = 0
    up_to: int | None = None


@dataclass(frozen=True, slots=True)
class Purge(Checked, Command[Swept], fsm=QUEUES):
    """Drops ready and delayed items (``dead``: dead ones instead), in steps, of those put until ``up_to`` (None: until now)."""

    queue: Name
    dead: bool = False
    after: int = 0
    up_to: int | None = None


@dataclass(frozen=True, slots=True)
class Stats(Checked, Command[QueueStats], fsm=QUEUES):
    """A command, since the age of items needs the time of a log entry."""

    queue: Name


@dataclass(frozen=True, slots=True)
class Peek(Checked, Query[Item | None], fsm=QUEUES):
    """What would be claimed next."""

    queue: Name


@dataclass(frozen=True, slots=True)
class Length(Checked, Query[int], fsm=QUEUES):
    """Ready, delayed and claimed items."""

    queue: Name


@dataclass(frozen=True, slots=True)
class AckedBy(Checked, Query[int | None], fsm=QUEUES):
    """The token of the claim under which an item was acknowledged. None: it was not, or this is forgotten."""

    queue: Name
    id: Name


@dataclass(frozen=True, slots=True)
class DeadItems:
    """Some of the dead, in the order they were put. ``after``: go on there; None: that was all."""

    items: tuple[Item, ...]
    after: int | None


@dataclass(frozen=True, slots=True)
class Dead(Checked, Query[DeadItems], fsm=QUEUES):
    """At most ``limit`` dead items; fewer where their bodies are large."""

    queue: Name
    limit: Count
    after: int = 0


@dataclass(frozen=True, slots=True)
class Due(Command[None], fsm=QUEUES, by_timer=True):
    """The delay or the visibility of that item is over."""

    queue: str
    id: str
    order: int


@dataclass(frozen=True, slots=True)
class Expire(Command[None], fsm=QUEUES, by_timer=True):
    """The ttl of that item is over."""

    queue: str
    id: str
    order: int


@dataclass(frozen=True, slots=True)
class Forget(Command[None], fsm=QUEUES, by_timer=True):
    """The id of that acknowledged item may be put again."""

    queue: str
    id: str
    order: int


# ---- the rows of the items, for those who watch them ----

ItemState: TypeAlias = Literal["ready", "delayed", "claimed", "dead", "acked", "expired", "purged"]


@dataclass(frozen=True, slots=True)
class ItemRow:
    """One item, without its body.

    ``order``: the revision of its put.  ``due_ns``: when its delay or its claim is over.  ``token``, ``session`` and
    ``sequence`` (of the command that claimed it) are those of its claim; an acknowledged item keeps the ``token``.  ``ended``: the revision at which it went to the
    ledger; None: its id is taken, by an item that is present or by one whose ``dedupe_for`` still runs.
    """

    state: ItemState
    order: int
    priority: int
    group: str | None
    put_ns: int
    expires_ns: int | None
    dedupe_ns: int
    attempts: int = 0
    due_ns: int | None = None
    token: int | None = None
    session: int | None = None
    sequence: int = 0
    reason: str | None = None
    history: tuple[str, ...] = ()
    ended: int | None = None


@dataclass(frozen=True, slots=True)
class QueueRow:
    """The number of items in each state, and what was declared. An empty queue without declarations has no row."""

    ready: int = 0
    delayed: int = 0
    claimed: int = 0
    dead: int = 0
    max_attempts: int | None = None
    is_paused: bool = False


ROWS: Final = TableName(QUEUES, "queues", str, QueueRow)
ITEMS: Final = TableName(QUEUES, "items", tuple[str, str], ItemRow)  # (queue, id)


def items_of(queue: str) -> tuple[tuple[str, str], tuple[str, str]]:
    """(low, high): the bounds of a watch on ``ITEMS`` for one queue."""
    return (queue, ""), (queue + "\0", "")
