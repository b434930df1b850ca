"""Log entries, membership and the messages between replicas, as plain values.

Everything here is immutable and compares by value. A message names its sender and receiver as *members* (peer id and
incarnation): a peer whose disk was emptied is a new member, and its old votes are not taken for the new one's. It also
has the id of the cluster, so that two clusters of one name never mix. ``tauraft/replica/wire.py`` encodes messages.

Sources: Raft (Ongaro, thesis 2014) 3, 4.3 (joint consensus), 6.4 (ReadIndex), 9.6 (pre-vote).
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple, TypeAlias

from tauraft.records import dataclass, transient

Index: TypeAlias = int
Term: TypeAlias = int


class Member(NamedTuple):
    """One incarnation of one peer: a peer that has lost its disk comes back as another member."""

    peer_id: str
    incarnation: int


class EntryKind(IntEnum):
    NOOP = 0
    BATCH = 1
    CONFIG = 2


@dataclass(frozen=True, slots=True)
class Entry:
    index: Index
    term: Term
    kind: EntryKind
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class HardState:
    """What must be on disk before other members hear of it. ``vote`` None: no vote given in this term."""

    term: Term = 0
    vote: Member | None = None
    commit: Index = 0


@dataclass(frozen=True, slots=True)
class Membership:
    """Who votes, and who only follows. A joint configuration has ``outgoing`` voters, too (thesis 4.3)."""

    voters: frozenset[Member] = frozenset()
    outgoing: frozenset[Member] = frozenset()
    learners: frozenset[Member] = frozenset()
    learners_next: frozenset[Member] = frozenset()  # outgoing voters that become learners on leaving
    auto_leave: bool = False

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def all_members(self) -> frozenset[Member]:
        return self.voters | self.outgoing | self.learners | self.learners_next


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """Up to which entry a snapshot reaches. ``id`` is the hash of its manifest; the core only passes it on."""

    index: Index
    term: Term
    membership: Membership
    id: bytes = b""


@transient
class Message:
    sender: Member
    to: Member
    term: Term
    cluster_id: bytes


@transient
class VoteRequest(Message):
    """Thesis 3.4. With ``is_pre_vote`` (9.6), ``term`` is the one in which the sender would campaign."""

    last_index: Index
    last_term: Term
    is_pre_vote: bool = False
    is_transfer: bool = False  # sent because of TimeoutNow: voters skip the leader-is-alive check


@transient
class VoteReply(Message):
    """A refusal carries the voter's commit index, so that a candidate learns of a committed membership change."""

    granted: bool
    is_pre_vote: bool = False
    commit: Index = 0
    commit_term: Term = 0


@transient
class Append(Message):
    prev_index: Index
    prev_term: Term
    entries: tuple[Entry, ...]
    commit: Index
    sequence: int = 0


@transient
class AppendReply(Message):
    """If ``ok``, the logs agree up to ``match``. If not, ``match`` is the refused ``prev_index``, and the logs can agree only
    up to ``hint_index``, which has the term ``hint_term``: so the leader skips a whole diverging term at once.
    """

    ok: bool
    match: Index
    hint_index: Index = 0
    hint_term: Term = 0
    sequence: int = 0


@transient
class Heartbeat(Message):
    """``payload`` is for the node (clocks, digests); the core does not read it. The same is true of the reply."""

    commit: Index
    read_context: int = 0
    payload: bytes = b""


@transient
class HeartbeatReply(Message):
    read_context: int = 0
    payload: bytes = b""


@transient
class InstallSnapshot(Message):
    """Offers a snapshot. It never has ``data`` here: the node transfers the files itself, in chunks."""

    meta: SnapshotMeta
    offset: int = 0
    data: bytes = b""
    done: bool = True


@transient
class TimeoutNow(Message):
    """Campaign at once: leadership is handed to you (thesis 3.10)."""


@transient
class ReadIndexRequest(Message):
    """A follower asks for an index it may read at. ``context`` is its own number for the read."""

    context: int


@transient
class ReadIndexReply(Message):
    """``payload`` is for the node, as in a heartbeat: the driver adds it when it sends the reply."""

    context: int
    index: Index
    payload: int = 0


@transient
class ReadState:
    """A read that may be answered once the replica has applied ``index``."""

    context: int
    index: Index


class Role(IntEnum):
    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


@dataclass(frozen=True, slots=True)
class RoleChange:
    """``leader`` None: unknown."""

    role: Role
    term: Term
    leader: Member | None


@transient
class Ready:
    """All that the driver has to do now, and in which order.

    ``messages_now`` may be sent at once, while the disk still writes. ``entries``, ``hard_state`` and ``snapshot`` are
    written to disk (``must_sync``: there is any); after that ``messages_after_persist`` are sent and ``Raft.persisted(number)`` is called,
    which a Ready with nothing to write does not need. Readies are persisted in their order; several may be under way. ``committed`` are to be applied in order; they are always
    persisted here already (SAFETY 12). ``Raft.applied(index)`` reports that they are applied.
    When a ``snapshot`` comes, the driver drops committed entries that it has not applied yet: the snapshot has them.
    """

    number: int
    hard_state: HardState | None = None  # None: unchanged
    entries: tuple[Entry, ...] = ()
    snapshot: SnapshotMeta | None = None  # to install before ``entries``: the log is reset at it
    must_sync: bool = False
    messages_now: tuple[Message, ...] = ()
    messages_after_persist: tuple[Message, ...] = ()
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadState, ...] = ()
    role_change: RoleChange | None = None
