"""One Raft core, member ``A``, whose peers are played by the test.

Use this when a test needs one exact order of messages. ``Network`` runs whole clusters.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from tauraft.core.membership import MembershipChange, Step, StepKind, encode_change
from tauraft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    Index,
    Member,
    Membership,
    Message,
    SnapshotMeta,
    Term,
    VoteReply,
)
from tauraft.core.raft import MemberProgress
from tests.core.network import CLUSTER, Disk, Replica, members, voters

A, B, C, D, E = members("abcde")
THREE = voters("abc")
TIMEOUT = 10  # the shortest election timeout, in ticks


class Scripted(Replica):
    """The methods that return a list process every ``Ready``, and return the messages that the member sends."""

    def step(self, kind: type[Message], sender: Member, *fields: Any, term: Term | None = None, **named: Any) -> None:
        """Deliver a message, by default of the member's own term, and leave the ``Ready`` to the test."""
        self.raft.step(kind(sender, self.me, self.raft.term if term is None else term, CLUSTER, *fields, **named))

    def receive(self, kind: type[Message], sender: Member, *fields: Any, **named: Any) -> list[Message]:
        self.step(kind, sender, *fields, **named)
        return self.turn()

    def accepted_by(self, sender: Member, index: Index) -> list[Message]:
        return self.receive(AppendReply, sender, ok=True, match=index)

    def propose(self, *data: bytes) -> list[Message]:
        self.raft.propose(data)
        return self.turn()

    def change(self, change: MembershipChange) -> list[Message]:
        self.raft.change_membership(change)
        return self.turn()

    def read(self, context: int) -> list[Message]:
        self.raft.read_index(context)
        return self.turn()

    def campaign(self) -> list[Message]:
        self.raft.campaign()
        return self.turn()

    def wait(self, ticks: int = 1) -> list[Message]:
        self.tick(ticks)
        return self.turn()

    def progress(self, member: Member) -> MemberProgress:
        return self.raft.status().progress[member]

    @property
    def answered(self) -> list[int]:
        return [read.context for read in self.reads]


def started(terms: Sequence[Term] = (), membership: Membership = THREE, **options: Any) -> Scripted:
    """Return a member that knows no leader, and whose log has one uncommitted entry for each of ``terms``."""
    return Scripted(A, Disk(membership, terms), **options)


def follower(terms: Sequence[Term] = (), membership: Membership = THREE, **options: Any) -> Scripted:
    """Return a follower of B, in the term of its last entry or in term 1."""
    one = started(terms, membership, **options)
    one.receive(Heartbeat, B, commit=0, term=max(terms, default=1))
    return one


def elected(terms: Sequence[Term] = (), membership: Membership = THREE, **options: Any) -> Scripted:
    """Return a new leader that has sent its first entry, and has had no reply."""
    one = started(terms, membership, pre_vote=False, **options)
    for request in one.campaign():
        one.receive(VoteReply, request.to, granted=True)
    assert one.raft.is_leader
    return one


def leader(membership: Membership = THREE, **options: Any) -> Scripted:
    """Return the leader of term 1. Every member has acknowledged its only entry."""
    one = elected((), membership, **options)
    for member in one.raft.acknowledged():
        one.accepted_by(member, 1)
    return one


def entries(first: Index, last: Index, term: Term = 1, data: bytes = b"x") -> tuple[Entry, ...]:
    return tuple(Entry(index, term, EntryKind.BATCH, data) for index in range(first, last + 1))


def change_entry(index: Index, change: MembershipChange) -> Entry:
    return Entry(index, 1, EntryKind.CONFIG, encode_change(change))


def removal(*removed: Member) -> MembershipChange:
    return MembershipChange(tuple(Step(StepKind.REMOVE, member) for member in removed))


def new_learner(member: Member) -> MembershipChange:
    return MembershipChange((Step(StepKind.ADD_LEARNER, member),))


def snapshot(index: Index, term: Term = 1) -> SnapshotMeta:
    return SnapshotMeta(index, term, THREE)


def only[M: Message](kind: type[M], messages: Iterable[Message], to: Member | None = None) -> list[M]:
    return [message for message in messages if isinstance(message, kind) and to in (None, message.to)]


def recipients(kind: type[Message], messages: Iterable[Message]) -> list[Member]:
    return [message.to for message in only(kind, messages)]


def appended(messages: Iterable[Message], to: Member) -> list[list[Index]]:
    """Return the indexes of the entries in each Append for one member."""
    return [[entry.index for entry in append.entries] for append in only(Append, messages, to)]
