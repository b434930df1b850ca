"""The commands, queries and results of the key-value store. Keys are 1 to 512 bytes of UTF-8, and values up to 1 MiB.

Limits are checked when a message is constructed, so the caller gets the error and nothing oversized reaches the log.
The state machine checks them again, in case a client encodes messages itself.
"""

from __future__ import annotations

import dataclasses
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal, TypeAlias

from tauraft.errors import InvalidArgument, TooLarge
from tauraft.fsm import Command, Prefix, Query, TableName
from tauraft.fsm.checks import Checked, Duration, Name, Value, check_count, check_name, check_seconds, check_value
from tauraft.limits import MAX_BATCH_BYTES
from tauraft.records import dataclass
from tauraft.types import Page, Revision

KV: Final = "tauraft.kv"
MAX_NUMBER: Final = (1 << 63) - 1  # the largest revision or limit
MAX_BATCH_WRITES: Final = 1_000
MAX_READ_KEYS: Final = 1_000
MAX_AFFIX_BYTES: Final = 64
MAX_PARTS: Final = 1_000
MIN_LEASE_TTL_S: Final = 0.5
NANOSECONDS: Final = 1_000_000_000


LeaseTtl: TypeAlias = Annotated[float, partial(check_seconds, least=MIN_LEASE_TTL_S)]


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value and metadata.

    ``expires_in`` is an estimate of the seconds until the key expires, or None if it has no ttl. ``version`` counts
    the writes since the key was created.
    """

    key: str
    value: bytes
    revision: Revision
    created_revision: Revision
    version: int
    lease: int | None = None
    expires_in: float | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class KeySize:
    """A key with the size of its value, as ``kv.sizes`` lists it. The other fields are as in ``Entry``."""

    key: str
    size_bytes: int
    revision: Revision
    expires_in: float | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class PutResult:
    """The result of ``put(return_previous=True)``."""

    revision: Revision
    previous: Entry | None


@dataclasses.dataclass(frozen=True, slots=True)
class Compare:
    """A condition for ``kv.transaction``, such as ``Compare("k", "value", "==", b"x")``.

    ``Compare("k", "exists", "==", True)`` tests whether a key exists.

    If the key does not exist, its ``revision``, ``created_revision`` and ``version`` count as 0. Comparing the
    ``value`` of a missing key gives true for ``!=``, and false for every other operator.
    """

    key: str
    field: Literal["value", "revision", "version", "created_revision", "exists"]
    op: Literal["==", "!=", "<", "<=", ">", ">="]
    operand: bytes | int | bool

    def __post_init__(self) -> None:
        wanted = {"value": bytes, "exists": bool}.get(self.field, int)
        if type(self.operand) is not wanted:
            raise TypeError(
                f"the operand for {self.field} must be {wanted.__name__}, got {type(self.operand).__name__}"
            )
        if self.field not in ("value", "revision", "version", "created_revision", "exists"):
            raise InvalidArgument(f"field must be value, revision, version, created_revision or exists, got {self.field!r}",
                                  option="field")  # fmt: skip
        if self.op not in (("==", "!=") if self.field == "exists" else ("==", "!=", "<", "<=", ">", ">=")):
            raise InvalidArgument(f"the operator {self.op!r} cannot be used to compare {self.field}", option="op")


@dataclasses.dataclass(frozen=True, slots=True)
class TransactionResult:
    """The result of ``kv.transaction``.

    ``succeeded`` says whether all conditions held. ``results`` has the result of each operation that ran, in order.
    ``revision`` is the revision of the last command that ran. If none ran, it is the revision of the transaction
    itself.
    """

    succeeded: bool
    revision: Revision
    results: tuple[Any, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The state of a lease. ``session`` is the session that owns it, and ``keys`` counts its attached keys."""

    id: int
    token: int
    session: int
    ttl: float
    keys: int


@dataclass(frozen=True, slots=True)
class Row:
    """The stored state of a key.

    ``expires_ns`` is on the data clock. ``lease`` is the id of the lease or session that the key is attached to, if any.
    """

    value: bytes
    revision: int
    created_revision: int
    version: int
    expires_ns: int | None = None
    lease: int | None = None

    def entry(self, key: str, data_ns: int) -> Entry:
        expires_in = None if self.expires_ns is None else max(0, self.expires_ns - data_ns) / NANOSECONDS
        return Entry(key, self.value, self.revision, self.created_revision, self.version, self.lease, expires_in)


KEYS: Final = TableName(KV, "kv", str, Row, keyed_by_name=True)


@dataclasses.dataclass(frozen=True, slots=True)
class Put(Checked, Command[int], fsm=KV, touches="key"):
    """Store a value, and return the revision of the write. ``ttl`` is in seconds, or a timedelta."""

    key: Name
    value: Value
    ttl: Duration | None = None

    if TYPE_CHECKING:  # ``Checked`` converts a timedelta, so the constructor accepts more than the fields hold.

        def __init__(self, key: str, value: bytes, ttl: float | timedelta | None = None) -> None: ...


@dataclass(frozen=True, slots=True)
class PutIf(Checked, Command[PutResult], fsm=KV, touches="key"):
    """Store a value, optionally with a condition or a lease, and return the revision and the previous entry.

    ``attach`` is a lease id, or 0 for the sender's session. Raises ``CompareFailed`` if the condition fails, and
    ``NotHolder`` if the lease has ended.
    """

    key: Name
    value: Value
    ttl: Duration | None = None
    if_revision: int | None = None
    if_absent: bool = False
    attach: int | None = None
    keep_ttl: bool = dataclasses.field(default=False, metadata={"tauraft_level": 5})

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        if self.if_absent and self.if_revision is not None:
            raise InvalidArgument(
                "if_absent and if_revision cannot be used together; nothing was sent", option="if_revision"
            )


@dataclass(frozen=True, slots=True)
class CompareAndSet(Checked, Command[int | None], fsm=KV, touches="key"):
    """Store ``new`` if the key's value is ``expected``, where None means that the key must not exist.

    Returns the new revision, or None if the comparison failed.
    """

    key: Name
    expected: bytes | None
    new: Value


@dataclasses.dataclass(frozen=True, slots=True)
class Increment(Checked, Command[int | None], fsm=KV, level=8, touches="key"):
    """Add ``amount`` to the integer in a key, and return the sum, or None if the key does not exist.

    The value must consist of ``prefix``, a decimal integer without leading zeros, and ``suffix``. The key keeps its
    expiry and its lease. Raises ``CompareFailed`` if the value has another form, or the sum needs more than 64 bits.
    """

    _authorized_as = PutIf.tag  # which also writes a key and tells its value
    key: Name
    amount: Annotated[int, partial(check_count, most=MAX_NUMBER, least=-MAX_NUMBER)] = 1
    prefix: Annotated[bytes, partial(check_value, most=MAX_AFFIX_BYTES)] = b""
    suffix: Annotated[bytes, partial(check_value, most=MAX_AFFIX_BYTES)] = b""


@dataclasses.dataclass(frozen=True, slots=True)
class Delete(Checked, Command[int], fsm=KV, touches="key"):
    """Delete a key, and return the number of keys deleted, which is 0 or 1."""

    key: Name


@dataclass(frozen=True, slots=True)
class DeleteRange(Command[int], fsm=KV, touches=lambda delete: [Prefix.covering(delete.low, delete.high)]):
    """Delete the keys with ``low <= key < high``, and return how many were deleted.

    If ``high`` is None, there is no upper bound. ``most`` limits the deletion to that many keys, lowest first. The
    command raises ``TooLarge`` if the values to delete total more than ``most_bytes``.
    """

    low: str
    high: str | None
    most: int | None = None
    most_bytes: int | None = dataclasses.field(default=None, metadata={"tauraft_level": 3})


@dataclass(frozen=True, slots=True)
class Write:
    """One write in a batch. A ``value`` of None deletes the key."""

    key: str
    value: bytes | None
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class WriteBatch(Command[int], fsm=KV, touches=lambda batch: [write.key for write in batch.writes]):
    """Apply several writes atomically, and return their revision."""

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
    """The raw result of ``Transact``. ``results`` has the encoded result of each operation that ran."""

    succeeded: bool
    revision: int
    results: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Transact(Command[Transacted], fsm=KV, touches=lambda whole: [one.key for one in whole.when], only_reads=True):
    """Run ``then`` if all conditions in ``when`` hold, and ``otherwise`` if not.

    Both are lists of encoded commands and queries of any plugin.
    """

    encoded_parts: ClassVar[tuple[str, ...]] = ("then", "otherwise")
    when: tuple[Compare, ...]
    then: tuple[bytes, ...]
    otherwise: tuple[bytes, ...]

    @staticmethod
    def _branch_taken(answer: Transacted) -> tuple[str, tuple[bytes, ...]]:
        return "then" if answer.succeeded else "otherwise", answer.results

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
    """Delete an expired key, unless it was written again after ``revision``. Sent by a timer."""

    key: str
    revision: int


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """A granted lease, with the ``id`` that keys are attached to and a fencing ``token``.

    A transfer to another session keeps the id and changes the token.
    """

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class GrantLease(Checked, Command[LeaseGrant], fsm=KV, touches=()):
    """Create a lease that belongs to the sender's session."""

    ttl: LeaseTtl


@dataclass(frozen=True, slots=True)
class AdoptLease(Checked, Command[LeaseGrant], fsm=KV, touches=()):
    """Accept a lease that was transferred to the sender's session, and restart it with this ``ttl``.

    Raises ``NotHolder`` if the lease has ended or belongs to another session.
    """

    id: int
    ttl: LeaseTtl


@dataclass(frozen=True, slots=True)
class RenewLease(Command[None], fsm=KV, touches=()):
    """Restart a lease's ttl. Raises ``NotHolder`` if the lease has ended or belongs to another session."""

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class TransferLease(Command[None], fsm=KV, touches=()):
    """Transfer a lease to another session, with a new token and a restarted ttl.

    Raises ``NotHolder`` unless the sender holds the lease.
    """

    id: int
    token: int
    session: int


@dataclass(frozen=True, slots=True)
class RevokeLease(Command[None], fsm=KV, touches=()):
    """End a lease, and atomically delete its attached keys. Raises ``NotHolder`` unless the sender holds it."""

    id: int
    token: int


@dataclass(frozen=True, slots=True)
class DescribeLease(Query[LeaseInfo | None], fsm=KV):
    """Return the state of a lease, or None if it has ended."""

    id: int


@dataclass(frozen=True, slots=True)
class LeaseEnds(Command[None], fsm=KV, by_timer=True):
    """End a lease whose ttl has expired. Sent by a timer."""

    id: int
    token: int


@dataclasses.dataclass(frozen=True, slots=True)
class Get(Checked, Query[Entry | None], fsm=KV, touches="key"):
    """Return a key's entry, or None if it does not exist.

    ``at_revision`` reads a past revision, and raises ``Compacted`` if that revision is no longer kept.
    """

    key: Name
    at_revision: int | None = None


@dataclass(frozen=True, slots=True)
class GetMany(Query[tuple[bytes | None, ...]], fsm=KV, level=8, touches=lambda query: query.keys):
    """Return the value of each key, or None for a key that does not exist.

    Raises ``TooLarge`` if the values total more than ``MAX_BATCH_BYTES``.
    """

    _authorized_as = Get.tag
    keys: tuple[str, ...]

    def __post_init__(self) -> None:
        if len(self.keys) > MAX_READ_KEYS:
            raise TooLarge(
                f"at most {MAX_READ_KEYS} keys can be read at once, got {len(self.keys)}; nothing was sent",
                option="keys",
            )
        for key in self.keys:
            check_name(key, "key")


def check_read_size(size_bytes: int) -> None:
    """Raise ``TooLarge`` if ``size_bytes`` of values are too much for one ``get_many``."""
    if size_bytes > MAX_BATCH_BYTES:
        raise TooLarge(
            f"the values of these keys total more than {MAX_BATCH_BYTES} bytes; read fewer keys at once", option="keys"
        )


def _listed(query: Keys | Items | Sizes | Count) -> list[Prefix]:
    return [Prefix(query.prefix)]


@dataclass(frozen=True, slots=True)
class Keys(Query[Page[str]], fsm=KV, touches=_listed):
    """Return a page of up to ``limit`` keys that start with ``prefix``, continuing from ``cursor``.

    All pages are read at the revision of the first page. The query raises ``Compacted`` if that revision is no longer
    kept.
    """

    prefix: str = ""
    limit: int | None = None
    cursor: str | None = None


@dataclass(frozen=True, slots=True)
class Items(Query[Page[Entry]], fsm=KV, touches=_listed):
    """Return a page of entries whose keys start with ``prefix``. Paging works as in ``Keys``."""

    prefix: str = ""
    limit: int | None = None
    cursor: str | None = None


@dataclass(frozen=True, slots=True)
class Sizes(Query[Page[KeySize]], fsm=KV, level=8, touches=_listed):
    """Return a page of up to ``limit`` keys that start with ``prefix``, with the sizes of their values.

    Each page is read at the current revision, so a cursor never expires, however much is written meanwhile.
    """

    _authorized_as = Items.tag  # which tells the same, and the values too
    prefix: str = ""
    limit: int | None = None
    cursor: str | None = None


@dataclass(frozen=True, slots=True)
class Count(Query[int], fsm=KV, touches=_listed):
    prefix: str = ""
