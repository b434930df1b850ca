"""The immutable result types of the cluster's own methods, and the types that all primitives share.

Times are datetimes in UTC, and durations are seconds as floats. The result types of a bundled primitive, such as
``LockInfo``, are defined beside its messages in ``tauraft_primitives``. They can be imported from here too.

Arguments may give a duration as a ``timedelta`` instead, which ``as_seconds`` converts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeAlias, TypeVar, overload

import tauraft
from tauraft.records import loads_old_pickles
from tauraft.util.names import is_bundled

if TYPE_CHECKING:
    import pyarrow

R = TypeVar("R")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

Consistency: TypeAlias = Literal["linearizable", "stale"]
Health: TypeAlias = Literal["healthy", "catching-up", "slow", "disk-full", "missing-plugin", "unreachable", "unknown"]
Revision: TypeAlias = int
Bytes: TypeAlias = bytes | str  # str is stored as UTF-8; results are always bytes


_NAME: Final = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")


@lru_cache  # the same few names are checked repeatedly
def _is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


@overload
def as_seconds(duration: float | timedelta) -> float: ...
@overload
def as_seconds(duration: float | timedelta | None) -> float | None: ...
def as_seconds(duration: float | timedelta | None) -> float | None:
    """Convert a ``timedelta`` to seconds. Any other value is returned unchanged, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def instant(wall_ns: int) -> datetime:
    """Convert a cluster wall-clock time, in nanoseconds since 1970, to a datetime in UTC."""
    return _EPOCH + timedelta(microseconds=wall_ns // 1_000)


@dataclass(frozen=True, slots=True)
class Owner:
    """Identifies the session and process that holds or waits for something, such as a lock.

    ``session`` is 0 if it is unknown. ``label`` is the name that the process chose for itself.
    """

    session: int = 0
    peer_id: str = ""
    host: str = ""
    pid: int = 0
    label: str | None = None

    def __str__(self) -> str:
        """Return a readable description, such as ``worker-3@host2 pid 812``."""
        return f"{self.label or f'session {self.session}'}@{self.host} pid {self.pid}"


NOBODY: Final = Owner()


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster.

    ``host`` is its host name, and its ``addresses`` can be passed to ``peers=``. ``label`` is the name that the
    member's program chose for itself.

    ``health`` is the member's health as the answering node sees it (docs/reference/members.md). If it is not "healthy",
    ``health_reason`` explains why. ``is_ready`` is true if the member is up to date and serves clients. ``lag_bytes``
    is the approximate size of the log entries that the member has yet to store or apply, and ``lag_s`` is the age of
    the oldest such entry. These five fields change from moment to moment, so they are ignored when members are compared
    or hashed.
    """

    peer_id: str
    addresses: tuple[str, ...]
    role: Literal["voter", "learner"]
    host: str
    is_leader: bool
    label: str = ""
    health: Health = field(default="unknown", compare=False)
    health_reason: str = field(default="", compare=False)
    is_ready: bool = field(default=False, compare=False)
    lag_bytes: int = field(default=0, compare=False)
    lag_s: float = field(default=0.0, compare=False)


@dataclass(frozen=True, slots=True)
class MemberKeys:
    """The names of the shared keys that a member accepts, as `tauraft key show` prints them.

    The member encrypts with the first key. ``problem`` explains why the member did not answer, and is empty if it did.
    """

    peer_id: str
    host: str
    keys: tuple[str, ...]
    problem: str


@loads_old_pickles
@dataclass(frozen=True, slots=True)
class Status:
    """One node's view of its cluster.

    ``hosts`` and ``disks`` count the distinct hosts and disks that the voters use. ``plugins`` maps each state machine
    to its active version. ``level`` is the cluster's feature level, which determines how log entries are applied. It
    rises once all members run a tauraft version that supports a higher level.

    ``failures_tolerated`` is how many more voters can fail without stopping writes. A voter that lacks a plugin does
    not add to this number, because it can block an election.

    ``stop_reserved_s`` is how much longer this node counts as stopped because of ``can_stop(reserve=True)``, or 0 if it
    has no reservation.

    ``old_versions_needed_by`` has a key for each plugin that was upgraded or retired, for as long as some member has an
    old version of it installed. The value lists the peer ids of the members that may still need an old version. Once it
    is empty, the classes of the versions before the active one can be removed, or all classes of a retired plugin.

    ``may_edit_plugins`` is true if the cluster has a third-party plugin, and an edit of it needs no new version. After an
    upgrade from tauraft 0.11.0, it is false until all members are upgraded and have discarded their older log entries.
    """

    namespace: str
    cluster_id: str
    peer_id: str
    state: str
    term: int
    leader: Member | None
    members: tuple[Member, ...]
    commit_index: int
    applied_index: int
    revision: Revision
    holder_pid: int
    hosts: int
    disks: int
    warnings: tuple[str, ...] = ()
    plugins: Mapping[str, int] = field(default_factory=dict)
    level: int = 1
    failures_tolerated: int = 0
    used_bytes: int = 0  # the size of the state (see ``Quota``)
    quota_bytes: int | None = None  # None if there is no quota
    stop_reserved_s: float = 0.0
    backup_age_s: float | None = None  # the age of the newest automatic backup, or None if the node knows of none
    old_versions_needed_by: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    may_edit_plugins: bool = False

    @property
    def plugins_of_others(self) -> dict[str, int]:
        """The third-party entries of ``plugins``, sorted by name."""
        return {name: version for name, version in sorted(self.plugins.items()) if not is_bundled(name)}


@dataclass(frozen=True, slots=True)
class Sample:
    """One sample of a metric, in the Prometheus data model. ``labels`` holds sorted (name, value) pairs.

    A histogram ``x`` consists of several samples of kind "histogram": ``x_bucket`` with the label ``le``, ``x_sum`` and
    ``x_count``. Raises ``ValueError`` for a name or value that Prometheus would reject.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    value: float
    labels: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        for name in [self.name, *[label for label, _ in self.labels]]:
            if not _is_name(name):
                raise ValueError(
                    f"{name!r} is not a valid metric or label name: use letters, digits and _, and do not begin with "
                    "a digit"
                )
        if not isinstance(self.value, int | float):
            raise ValueError(f"{self.name} must be a number, not {self.value!r:.50}")


@dataclass(frozen=True, slots=True)
class TableInfo:
    """Describes a table of the state machine ``fsm``.

    ``name`` is the table's name in SQL and in ``cluster.browse``. ``columns`` holds (name, SQL type) pairs, and
    ``rows`` is the current number of rows.
    """

    name: str
    fsm: str
    columns: tuple[tuple[str, str], ...]
    rows: int


@dataclass(frozen=True, slots=True)
class StopVerdict:
    """The result of ``can_stop``: whether a member can be stopped without an outage. It is truthy if so.

    If the member cannot be stopped, ``reason`` explains why, and ``away`` has the peer ids of the members that must be
    available first. ``is_final`` means that waiting will not help, because the cluster has too few members.

    ``is_reserved`` is true if you announced the stop with ``reserve=True`` and the reservation succeeded. Other checks
    then count the member as already stopped, so that two operators cannot stop too many members at once.

    ``namespaces`` lists the namespaces that were checked. If one of them cannot spare the member, only that namespace
    is listed.
    """

    can_stop: bool
    peer_id: str
    name: str
    reason: str
    away: tuple[str, ...]
    is_final: bool
    is_reserved: bool
    namespaces: tuple[str, ...]

    def __bool__(self) -> bool:
        """Return ``can_stop``."""
        return self.can_stop


@dataclass(frozen=True, slots=True)
class TableUsage:
    """How much of the quota one table of the state machine ``fsm`` uses."""

    fsm: str
    table: str
    rows: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Quota:
    """The size of the cluster's state, and its limit.

    Each size is an estimate of memory use, and is the same on every member.

    ``quota_bytes`` is None if there is no quota. If ``is_automatic``, the quota is derived from the members' memory.
    Locks, claims and other holds may exceed the quota by ``reserve_bytes``. ``capacity_bytes`` is the size that the
    member with the least memory can safely hold, or None if that is unknown. ``tables`` lists the tables that have
    rows, the largest first.
    """

    used_bytes: int
    quota_bytes: int | None
    is_automatic: bool
    reserve_bytes: int
    capacity_bytes: int | None
    tables: tuple[TableUsage, ...]


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem found by a health check of the cluster.

    ``is_urgent`` is true if the cluster is not working properly or soon will not be. ``advice`` says what to do, unless
    ``text`` already does.

    ``action`` is the advice in a form for programs: "start", "wait", "free-space", "transfer-leadership" or
    "remove-member". Follow "remove-member" only if the member's machine is gone for good. ``action`` is empty for any
    other advice, and later tauraft versions may add values. ``peer_id`` is the member that the action concerns, if
    there is one.
    """

    is_urgent: bool
    text: str
    advice: str
    action: str = ""
    peer_id: str = ""


@loads_old_pickles
@dataclass(frozen=True, slots=True)
class MemberHealth:
    """One member's answer to a health check.

    ``error`` explains why the member did not answer. ``sync_ms`` is the time that its disk takes to make a small write
    durable, or None if it has no disk. ``clock_off_s`` is how far its clock is ahead of the clock of the member that
    ran the check; the true offset may be larger.
    """

    peer_id: str
    name: str
    role: str
    error: str
    release: str
    python: str
    sync_ms: float | None
    free_bytes: int | None
    clock_off_s: float | None
    backup_age_s: float | None = None  # as in ``Status``


@dataclass(frozen=True, slots=True)
class Examination:
    """The result of a cluster health check: each member's health, and the problems found, the most urgent first."""

    members: tuple[MemberHealth, ...]
    findings: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class Page(Sequence[R], Generic[R]):
    """One page of a listing. All of its items were read at the same ``revision``.

    Pass ``cursor`` to get the next page. It is None on the last page.
    """

    items: tuple[R, ...]
    revision: Revision
    cursor: str | None = None

    @overload
    def __getitem__(self, place: int) -> R: ...
    @overload
    def __getitem__(self, place: slice) -> Sequence[R]: ...
    def __getitem__(self, place: int | slice) -> R | Sequence[R]:
        return self.items[place]

    def __len__(self) -> int:
        return len(self.items)

    def __iter__(self) -> Iterator[R]:
        return iter(self.items)


@dataclass(frozen=True, slots=True)
class Rows(Sequence[tuple[Any, ...]]):
    """The result of an SQL query, as a sequence of rows.

    The query saw all log entries up to ``applied_index``. ``types`` holds the DuckDB type of each column.

    If the query has read ``history``, it saw every change after the revision ``since``, and none before. ``since_time`` is
    the time that was passed as ``since``, or else that of the first of those changes. Otherwise both are None.
    """

    columns: tuple[str, ...]
    rows: tuple[tuple[Any, ...], ...]
    applied_index: int
    types: tuple[str, ...] = ()
    since: int | None = None
    since_time: datetime | None = None

    def to_arrow(self) -> pyarrow.Table:
        """Convert the rows to an Arrow table, for use with ``to_arrow().to_pandas()`` or ``polars.from_arrow(...)``.

        Times with a zone are in UTC. Raises ``ModuleNotFoundError`` unless the extra ``arrow`` is installed.

        Columns keep their types even if there are no rows. ``HUGEINT`` becomes ``decimal256``, and ``UUID`` and
        ``JSON`` become strings.
        """
        from tauraft.util.arrow import table_of

        return table_of(self.columns, self.types, self.rows)

    @overload
    def __getitem__(self, place: int) -> tuple[Any, ...]: ...
    @overload
    def __getitem__(self, place: slice) -> Sequence[tuple[Any, ...]]: ...
    def __getitem__(self, place: int | slice) -> tuple[Any, ...] | Sequence[tuple[Any, ...]]:
        return self.rows[place]

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return iter(self.rows)


# ---- result types that existing programs and pickles still import from this module ----

# Imported on first use, so that a program loads only the primitives that it uses. New types are not added to this table.
_MOVED: Final = {
    "barriers": ("BarrierInfo", "GateInfo", "LatchInfo", "OnLoss"),
    "cron": ("Delivery", "Gap", "JobInfo", "Misfire", "Overlap", "Repeat", "TickRow", "TickState"),
    "elections": ("ElectionInfo", "Leader"),
    "groups": ("GroupInfo", "GroupMember"),
    "kv": ("Compare", "Entry", "KeySize", "LeaseInfo", "PutResult", "TransactionResult"),
    "locks": ("LockBreak", "LockInfo"),
    "once": ("OnceInfo",),
    "partitions": ("PartitionInfo", "PartitionsInfo"),
    "queues": ("Enqueued", "Item", "ItemChange", "ItemInfo", "QueueStats"),
    "rates": ("RateInfo",),
    "rwlocks": ("RwLockInfo",),
    "semaphores": ("SemaphoreInfo",),
}

if TYPE_CHECKING:
    from tauraft_primitives.barriers.messages import (
        BarrierInfo as BarrierInfo,
        GateInfo as GateInfo,
        LatchInfo as LatchInfo,
        OnLoss as OnLoss,
    )
    from tauraft_primitives.cron.messages import (
        Delivery as Delivery,
        Gap as Gap,
        JobInfo as JobInfo,
        Misfire as Misfire,
        Overlap as Overlap,
        Repeat as Repeat,
        TickRow as TickRow,
        TickState as TickState,
    )
    from tauraft_primitives.elections.messages import ElectionInfo as ElectionInfo, Leader as Leader
    from tauraft_primitives.groups.messages import GroupInfo as GroupInfo, GroupMember as GroupMember
    from tauraft_primitives.kv.messages import (
        Compare as Compare,
        Entry as Entry,
        KeySize as KeySize,
        LeaseInfo as LeaseInfo,
        PutResult as PutResult,
        TransactionResult as TransactionResult,
    )
    from tauraft_primitives.locks.messages import LockBreak as LockBreak, LockInfo as LockInfo
    from tauraft_primitives.once.messages import OnceInfo as OnceInfo
    from tauraft_primitives.partitions.messages import PartitionInfo as PartitionInfo, PartitionsInfo as PartitionsInfo
    from tauraft_primitives.queues.messages import (
        Enqueued as Enqueued,
        Item as Item,
        ItemChange as ItemChange,
        ItemInfo as ItemInfo,
        QueueStats as QueueStats,
    )
    from tauraft_primitives.rates.messages import RateInfo as RateInfo
    from tauraft_primitives.rwlocks.messages import RwLockInfo as RwLockInfo
    from tauraft_primitives.semaphores.messages import SemaphoreInfo as SemaphoreInfo
else:
    _HOME_OF = {
        name: f"tauraft_primitives.{primitive}.messages" for primitive, names in _MOVED.items() for name in names
    }
    __all__ = [
        "NOBODY", "Bytes", "Consistency", "Examination", "Finding", "Member", "MemberHealth", "MemberKeys", "Owner", "Page",
        "Revision", "Rows", "Sample", "Status", "TableInfo", "instant", "Quota", "TableUsage",
    ]  # fmt: skip
    __all__ += list(_HOME_OF)

    def __getattr__(name):
        if name not in _HOME_OF:
            raise AttributeError(f"module 'tauraft.types' has no attribute {name!r}")
        value = globals()[name] = getattr(tauraft._whole(_HOME_OF[name]), name)
        return value

    def __dir__():
        return sorted({*globals(), *_HOME_OF})
