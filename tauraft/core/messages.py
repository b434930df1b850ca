"""Log entries, membership and the messages between replicas, as plain values.

All values here are treated as immutable and compare by value. ``tauraft/server/replica/wire.py`` encodes the messages.

A message identifies its sender and receiver as *members*, by peer id and incarnation (a random number that is created
with the log). A peer whose disk was wiped is therefore a new member, and does not inherit its earlier votes. A message
also carries the cluster id, so that two clusters with the same name never mix.

Sources: Raft (Ongaro, thesis 2014) 3, 4.3 (joint consensus), 6.4 (ReadIndex), 9.6 (pre-vote).
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple, TypeAlias

from tauraft.records import dataclass, transient

Index: TypeAlias = int
Term: TypeAlias = int


class Member(NamedTuple):
    """The identity of a cluster member: its peer id plus a random *incarnation* number created with its log.

    A peer that has lost its disk gets a new incarnation, so it rejoins as a different member.
    """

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
    """The Raft state that must be on disk before other members learn of it.

    ``vote`` is None if the member has not voted in this term.
    """

    term: Term = 0
    vote: Member | None = None
    commit: Index = 0


@dataclass(frozen=True, slots=True)
class Membership:
    """The voters and the non-voting learners of a cluster.

    During a joint configuration, ``outgoing`` holds the old set of voters (Raft thesis 4.3).
    """

    voters: frozenset[Member] = frozenset()
    outgoing: frozenset[Member] = frozenset()
    learners: frozenset[Member] = frozenset()
    # Outgoing voters that become learners when the joint configuration ends.
    learners_next: frozenset[Member] = frozenset()
    auto_leave: bool = False

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def all_members(self) -> frozenset[Member]:
        return self.voters | self.outgoing | self.learners | self.learners_next


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The index, term and membership at the last entry that a snapshot covers.

    ``id`` is the hash of the snapshot's manifest. The core only passes it through.
    """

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
    """A request for a vote (Raft thesis 3.4).

    In a pre-vote (thesis 9.6), ``term`` is the term in which the sender would campaign.
    """

    last_index: Index
    last_term: Term
    is_pre_vote: bool = False
    is_transfer: bool = False  # set for a leadership transfer, in which voters vote even if the leader is alive


@transient
class VoteReply(Message):
    """The reply to a vote request.

    A rejection carries the voter's commit index, so that the candidate learns of any committed membership change.
    """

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
    """A follower's reply to an ``Append`` or to a snapshot.

    If ``ok`` is true, the two logs match up to index ``match``.

    If ``ok`` is false, ``match`` is the ``prev_index`` of the rejected Append. ``hint_index`` and ``hint_term`` then
    identify the follower's last entry that could still match. This hint lets the leader skip a whole conflicting term
    at once.
    """

    ok: bool
    match: Index
    hint_index: Index = 0
    hint_term: Term = 0
    sequence: int = 0


@transient
class Heartbeat(Message):
    """A leader's heartbeat.

    ``payload`` carries the replica's own data, such as clocks and state digests. The Raft core does not read it, here
    or in the reply.
    """

    commit: Index
    read_context: int = 0
    payload: bytes = b""


@transient
class HeartbeatReply(Message):
    read_context: int = 0
    payload: bytes = b""


@transient
class InstallSnapshot(Message):
    """A leader's offer of a snapshot.

    ``data`` is always empty, because the replica transfers the files separately, in chunks.
    """

    meta: SnapshotMeta
    offset: int = 0
    data: bytes = b""
    done: bool = True


@transient
class TimeoutNow(Message):
    """A leader's request that the receiver start an election at once, to transfer leadership (Raft thesis 3.10)."""


@transient
class ReadIndexRequest(Message):
    """A follower's request for the index that it must apply before it can serve a linearizable read.

    ``context`` is the follower's own id for the read.
    """

    context: int


@transient
class ReadIndexReply(Message):
    """The leader's reply to a ``ReadIndexRequest``.

    The Raft core does not use ``payload``. The replica fills it in when it sends the reply.
    """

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
    """A notification that the role, term or leader has changed. ``leader`` is None if no leader is known."""

    role: Role
    term: Term
    leader: Member | None


@transient
class Ready:
    """A batch of work that the Raft core asks its driver (the replica) to perform, in this order.

    1. Send ``messages_now``. They need not wait for the disk.
    2. If ``must_sync`` is true, write ``snapshot``, ``entries`` and ``hard_state`` to disk, and then call
       ``Raft.persisted(number)``. Several batches may be in flight, but they must be persisted in order.
    3. Send ``messages_after_persist``.
    4. Apply ``committed`` in order, and report progress with ``Raft.applied(index)``. These entries are always on the
       local disk already (SAFETY 12). The driver may stop early and call ``RaftLog.take_back_unapplied``. The next
       batch then begins with the remaining entries.

    If there is a ``snapshot``, the driver drops the committed entries that it has not applied yet, because the snapshot
    covers them.
    """

    number: int
    hard_state: HardState | None = None  # None if unchanged
    entries: tuple[Entry, ...] = ()
    snapshot: SnapshotMeta | None = None  # install this before ``entries``; the log restarts after it
    must_sync: bool = False
    messages_now: tuple[Message, ...] = ()
    messages_after_persist: tuple[Message, ...] = ()
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadState, ...] = ()
    role_change: RoleChange | None = None
