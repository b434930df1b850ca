"""The immutable data classes that the cluster's own calls return, and those that all primitives share.

Times are datetimes in UTC, and durations are seconds as floats. The result types of a bundled primitive, such as
``LockInfo``, are defined beside its messages in ``tauraft_primitives``. They can be imported from here too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeAlias, TypeVar, overload

import tauraft
from tauraft.records import dataclass

if TYPE_CHECKING:
    import pyarrow

R = TypeVar("R")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

Consistency: TypeAlias = Literal["linearizable", "lease", "stale"]
Revision: TypeAlias = int
Bytes: TypeAlias = bytes | str  # str is stored as UTF-8; results are always bytes


_NAME: Final = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")


@lru_cache  # the same few are asked about again and again
def _is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def instant(wall_ns: int) -> datetime:
    """The datetime of a time on the cluster's wall clock."""
    return _EPOCH + timedelta(microseconds=wall_ns // 1_000)


@dataclass(frozen=True, slots=True)
class Owner:
    """Whose session it is, 0 where that is not known. ``label``: the name that its process gave itself."""

    session: int = 0
    peer_id: str = ""
    host: str = ""
    pid: int = 0
    label: str | None = None

    def __str__(self) -> str:
        """For a person to read: worker-3@host2 pid 812."""
        return f"{self.label or f'session {self.session}'}@{self.host} pid {self.pid}"


NOBODY: Final = Owner()


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster. ``host``: its host's name; ``addresses``: can be given to ``peers=``; ``label``: that of the program that runs it."""

    peer_id: str
    addresses: tuple[str, ...]
    role: Literal["voter", "learner"]
    host: str
    is_leader: bool
    label: str = ""


@dataclass(frozen=True, slots=True)
class MemberKeys:
    """The shared keys that a member accepts, by their names (`tauraft key show`); it encrypts with the first. ``problem``: why it did not
    say, else empty.
    """

    peer_id: str
    host: str
    keys: tuple[str, ...]
    problem: str


@dataclass(frozen=True, slots=True)
class Status:
    """What a node knows of its cluster. ``hosts``, ``disks``: on how many the voters really are. ``plugins``: the active version of each state
    machine. ``level``: what the log's entries mean; it rises when all members run a release that knows a higher one.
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

    @property
    def plugins_of_others(self) -> dict[str, int]:
        """Those of ``plugins`` that tauraft does not bring, by name."""
        return {name: version for name, version in sorted(self.plugins.items()) if not name.startswith("tauraft.")}


@dataclass(frozen=True, slots=True)
class Sample:
    """A measurement, named as Prometheus names them. ``labels``: (name, value), sorted.

    A histogram ``x`` consists of samples of that kind: ``x_bucket`` with the label ``le``, ``x_sum`` and ``x_count``. Raises ``ValueError``
    if Prometheus would refuse it.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    value: float
    labels: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        for name in [self.name, *[label for label, _ in self.labels]]:
            if not _is_name(name):
                raise ValueError(f"{name!r} cannot name a measurement or its label: use letters, digits and _")
        if not isinstance(self.value, int | float):
            raise ValueError(f"{self.name} must be a number, not {self.value!r:.50}")


@dataclass(frozen=True, slots=True)
class TableInfo:
    """A table of a state machine. ``name``: of its view in SQL, as ``cluster.browse`` takes it. ``columns``: (name, SQL's type). ``rows``: how
    many there are now.
    """

    name: str
    fsm: str
    columns: tuple[tuple[str, str], ...]
    rows: int


@dataclass(frozen=True, slots=True)
class Finding:
    """Something wrong with a cluster. ``is_urgent``: it does not work as it should, or soon will not. ``advice``: what to do, if ``text`` does
    not say it.
    """

    is_urgent: bool
    text: str
    advice: str


@dataclass(frozen=True, slots=True)
class MemberHealth:
    """What a member says of itself. ``error``: why it gave no answer. ``sync_ms``: how long its disk takes to make a small write durable; None
    without a disk. ``clock_off_s``: by how much its clock is ahead of that of the member that was asked, or more.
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


@dataclass(frozen=True, slots=True)
class Examination:
    """All members, and what is wrong, the most pressing first."""

    members: tuple[MemberHealth, ...]
    findings: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class Page(Sequence[R], Generic[R]):
    """A part of a listing; all of it is the state at ONE revision. ``cursor``: for the next page; None: this was the
    last one.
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
    """The result of an SQL query. ``applied_index``: the state that was read has all entries up to this index. ``types``: DuckDB's type of
    each column.
    """

    columns: tuple[str, ...]
    rows: tuple[tuple[Any, ...], ...]
    applied_index: int
    types: tuple[str, ...] = ()

    def to_arrow(self) -> pyarrow.Table:
        """As an Arrow table, from which data frames can be made: ``to_arrow().to_pandas()``,
        ``polars.from_arrow(...)``.

        Needs the extra ``tauraft[arrow]``, and raises ``ModuleNotFoundError`` without it. Times are in UTC.
        """
        from tauraft.arrow import table_of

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


# ---- result types that released programs and pickles look up here ----

# Imported on first use, so that a program loads only the primitives that it uses. New types are not added to this table.
_MOVED: Final = {
    "barriers": ("BarrierInfo", "GateInfo", "LatchInfo", "OnLoss"),
    "cron": ("Delivery", "Gap", "JobInfo", "Misfire", "Overlap", "Repeat", "TickRow", "TickState"),
    "elections": ("ElectionInfo", "Leader"),
    "groups": ("GroupInfo", "GroupMember"),
    "kv": ("Compare", "Entry", "LeaseInfo", "PutResult", "TransactionResult"),
    "locks": ("LockBreak", "LockInfo"),
    "once": ("OnceInfo",),
    "partitions": ("PartitionInfo", "PartitionsInfo"),
    "queues": ("Enqueued", "Item", "QueueStats"),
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
        LeaseInfo as LeaseInfo,
        PutResult as PutResult,
        TransactionResult as TransactionResult,
    )
    from tauraft_primitives.locks.messages import LockBreak as LockBreak, LockInfo as LockInfo
    from tauraft_primitives.once.messages import OnceInfo as OnceInfo
    from tauraft_primitives.partitions.messages import PartitionInfo as PartitionInfo, PartitionsInfo as PartitionsInfo
    from tauraft_primitives.queues.messages import Enqueued as Enqueued, Item as Item, QueueStats as QueueStats
    from tauraft_primitives.rates.messages import RateInfo as RateInfo
    from tauraft_primitives.rwlocks.messages import RwLockInfo as RwLockInfo
    from tauraft_primitives.semaphores.messages import SemaphoreInfo as SemaphoreInfo
else:
    _HOME_OF = {
        name: f"tauraft_primitives.{primitive}.messages" for primitive, names in _MOVED.items() for name in names
    }
    __all__ = [
        "NOBODY", "Bytes", "Consistency", "Examination", "Finding", "Member", "MemberHealth", "MemberKeys", "Owner", "Page",
        "Revision", "Rows", "Sample", "Status", "TableInfo", "instant",
    ]  # fmt: skip
    __all__ += list(_HOME_OF)

    def __getattr__(name):
        if name not in _HOME_OF:
            raise AttributeError(f"module 'tauraft.types' has no attribute {name!r}")
        value = globals()[name] = getattr(tauraft._whole(_HOME_OF[name]), name)
        return value

    def __dir__():
        return sorted({*globals(), *_HOME_OF})
