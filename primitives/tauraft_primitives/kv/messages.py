"""What the KV handle sends. Keys: UTF-8, 1 to 512 bytes; values: up to 1 MiB.

Limits are checked when a message is made, in the caller's frame, so nothing too large reaches the log; the state machine
checks again, for those who write messages by hand.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

from tauraft.errors import InvalidArgument, TooLarge
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import Checked, Duration, Name, Value, check_name, check_seconds, check_value
from tauraft.limits import MAX_BATCH_BYTES
from tauraft.records import dataclass
from tauraft.types import Page, Revision

KV: Final = "tauraft.kv"
MAX_BATCH_WRITES: Final = 1_000
MAX_PARTS: Final = 1_000
MIN_LEASE_TTL_S: Final = 0.5
NANOSECONDS: Final = 1_000_000_000


LeaseTtl: TypeAlias = Annotated[float, partial(check_seconds, least=MIN_LEASE_TTL_S)]


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value. ``expires_in``: in how many seconds; None: never. ``version``: how often it was written
    since it was created.
    """

    key: str
    value: bytes
    revision: Revision
    created_revision: Revision
    version: int
    lease: int | None = None
    expires_in: float | None = None


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of ``put(return_previous=True)``."""

    revision: Revision
    previous: Entry | None


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition of ``kv.transaction``: ``Compare("k", "value", "==", b"x")``, ``Compare("k", "exists", "==", True)``.

    For a missing key the numbers are 0, and its value is equal to no other.
    """

    key: str
    field: Literal["value", "revision", "version", "created_revision", "exists"]
    op: Literal["==", "!=", "<", "<=", ">", ">="]
    operand: bytes | int | bool

    def __post_init__(self) -> None:
        wanted = {"value": bytes, "exists": bool}.get(self.field, int)
        if type(self.operand) is not wanted:
            raise TypeError(f"{self.field} is compared with {wanted.__name__}, not {type(self.operand).__name__}")
        if self.field not in ("value", "revision", "version", "created_revision", "exists"):
            raise InvalidArgument(f"field is {self.field!r}; it is value, revision, version, created_revision or exists",
                                  option="field")  # fmt: skip
        if self.op not in (("==", "!=") if self.field == "exists" else ("==", "!=", "<", "<=", ">", ">=")):
            raise InvalidArgument(f"{self.field} is not compared by {self.op!r}", option="op")


@dataclass(frozen=True, slots=True)
class TransactionResult:
    """``results``: the answers of what was run, in order. ``revision``: that of the last command; if nothing was run, that of the
    transaction.
    """

    succeeded: bool
    revision: Revision
    results: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A lease. ``session``: that of its owner. ``keys``: how many keys are attached to it."""

    id: int
    token: int
    session: int
    ttl: float
    keys: int


@dataclass(frozen=True, slots=True)
class Row:
    """What is kept of a key. ``lease``: the lease or session it goes with."""

    value: bytes
    revision: int
    created_revision: int
    version: int
    expires_ns: int | None = None
    lease: int | None = None

    def entry(self, key: str, now_ns: int) -> Entry:
        expires_in = None if self.expires_ns is None else max(0, self.expires_ns - now_ns) / NANOSECONDS
        return Entry(key, self.value, self.revision, self.created_revision, self.version, self.lease, expires_in)


KEYS: Final = TableName(KV, "kv", str, Row)


@dataclass(frozen=True, slots=True)
class Put(Checked, Command[int], fsm=KV):
    """Answers the revision. ``ttl`` in seconds."""

    key: Name
    value: Value
    ttl: Duration | None = None


@dataclass(frozen=True, slots=True)
class PutIf(Checked, Command[PutResult], fsm=KV):
    """A put with a condition, one that wants to know what was there before, or one that binds the key to a lease.

    ``attach``: a lease, or 0 for the session that sends it. Refuses with ``CompareFailed``, and ``NotHolder`` where the
    lease has ended.
    """

    key: Name
    value: Value
    ttl: Duration | None = None
    if_revision: int | None = None
    if_absent: bool = False
    attach: int | None = None

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        if self.if_absent and self.if_revision is not None:
            raise InvalidArgument(
                "if_absent and if_revision exclude each other; nothing was sent", option="if_revision"
            )


@dataclass(frozen=True, slots=True)
class CompareAndSet(Checked, Command[int | None], fsm=KV):
    """``expected`` None: absent. Answers the revision, or None when what is there differs."""

    key: Name
    expected: bytes | None
    new: Value


@dataclass(frozen=True, slots=True)
class Delete(Checked, Command[int], fsm=KV):
    """Answers how many went: 0 or 1."""

    key: Name


@dataclass(frozen=True, slots=True)
class DeleteRange(Command[int], fsm=KV):
    """Deletes low <= key < high; ``high`` None: to the end. Answers how many went, the first ``most`` if that is given."""

    low: str
    high: str | None
    most: int | None = None


@dataclass(frozen=True, slots=True)
class Write:
    """One write of a batch: ``value`` None deletes."""

    key: str
    value: bytes | None
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class WriteBatch(Command[int], fsm=KV):
    """All of them at one revision, which is the answer."""

    writes: tuple[Write, ...]

    def __post_init__(self) -> None:
        size = 0
        for write in self.writes:
            check_name(write.key, "key")
            if write.ttl is not None:
                check_seconds(write.ttl, "ttl", 1e-9)
            if write.value is not None:
                check_value(write.value)
                size += len(write.value)
        if len(self.writes) > MAX_BATCH_WRITES or size > MAX_BATCH_BYTES:
            raise TooLarge(
                f"a batch of {len(self.writes)} writes and {size} bytes: the limits are {MAX_BATCH_WRITES} and "
                f"{MAX_BATCH_BYTES}; nothing was sent",
                option="batch",
            )


@dataclass(frozen=True, slots=True)
class Transacted:
    """``results``: the encoded answers of the parts that ran."""

    succeeded: bool
    revision: int
    results: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Transact(Command[Transacted], fsm=KV):
    """Runs ``then`` where all of ``when`` holds, else ``otherwise``: encoded commands and queries of any plugin."""

    encoded_parts: ClassVar[tuple[str, ...]] = ("then", "otherwise")
    when: tuple[Compare, ...]
    then: tuple[bytes, ...]
    otherwise: tuple[bytes, ...]

    def __post_init__(self) -> None:
        for compare in self.when:
            check_name(compare.key, "key")
        for option, given in (("when", self.when), ("then", self.then), ("otherwise", self.otherwise)):
            if len(given) > MAX_PARTS:
                raise TooLarge(
                    f"{option} has {len(given)} parts: the limit is {MAX_PARTS}; nothing was sent", option=option
                )


@dataclass(frozen=True, slots=True)
class Expire(Command[None], fsm=KV, by_timer=True):
    """The key's time is up, if it still has the revision it had then."""

    key: str
    revision: int


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """``token`` fences; ``id`` is what keys are attached to, and stays when the lease goes to another session."""

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class GrantLease(Checked, Command[LeaseGrant], fsm=KV):
    """A lease of the session that sends it."""

    ttl: LeaseTtl


@dataclass(frozen=True, slots=True)
class AdoptLease(Checked, Command[LeaseGrant], fsm=KV):
    """Takes up a lease that was transferred to the session that sends it, for ``ttl`` from now. Refuses with ``NotHolder``."""

    id: int
    ttl: LeaseTtl


@dataclass(frozen=True, slots=True)
class RenewLease(Command[None], fsm=KV):
    """Gives it its whole ttl again. Refuses with ``NotHolder`` when it has ended or is another's."""

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class TransferLease(Command[None], fsm=KV):
    """To another session, with its whole ttl and a new token. Refuses with ``NotHolder``."""

    id: int
    token: int
    session: int


@dataclass(frozen=True, slots=True)
class RevokeLease(Command[None], fsm=KV):
    """Ends it; the keys attached to it go in the same revision. Refuses with ``NotHolder``."""

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class DescribeLease(Query[LeaseInfo | None], fsm=KV):
    """None: it has ended."""

    id: int


@dataclass(frozen=True, slots=True)
class LeaseEnds(Command[None], fsm=KV, by_timer=True):
    """The ttl of that lease is over."""

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class Get(Checked, Query[Entry | None], fsm=KV):
    """``at_revision``: as it was then; refuses with ``Compacted`` where that is not remembered."""

    key: Name
    at_revision: int | None = None


@dataclass(frozen=True, slots=True)
class Keys(Query[Page[str]], fsm=KV):
    """From ``cursor`` on, at most ``limit``, at the revision of the first page; ``Compacted`` where that is not remembered."""

    prefix: str = ""
    limit: int | None = None
    cursor: str | None = None


@dataclass(frozen=True, slots=True)
class Items(Query[Page[Entry]], fsm=KV):
    """As ``Keys``, with values."""

    prefix: str = ""
    limit: int | None = None
    cursor: str | None = None


@dataclass(frozen=True, slots=True)
class Count(Query[int], fsm=KV):
    prefix: str = ""
