"""Membership changes: simple changes of one voter, and larger ones by joint consensus (Raft thesis 4.1, 4.3).

A simple change adds or removes at most one voter, so any majority of the old voters overlaps any majority of the new
voters. Every other change takes two log entries. The first entry starts a joint configuration, in which decisions need
a majority of both the old and the new voters. The second entry ends the joint configuration. A voter that is being
demoted to a learner keeps its vote until the second entry (``learners_next``).

A change is stored in a CONFIG entry. ``apply_change`` is a pure function that runs when the entry is applied, so it has
the same result on every replica.
"""

from __future__ import annotations

import struct
from enum import IntEnum

from tauraft.core.messages import Member, Membership
from tauraft.records import dataclass

FORMAT = 1
_HEAD = struct.Struct("!BBH")
_STEP = struct.Struct("!BHQ")


class InvalidChange(Exception):
    """A membership change cannot be applied to the current membership. The message says why; nothing was changed."""


class StepKind(IntEnum):
    ADD_VOTER = 0
    ADD_LEARNER = 1
    REMOVE = 2


class Transition(IntEnum):
    AUTO = 0  # a simple change if possible, otherwise like JOINT_IMPLICIT
    JOINT_IMPLICIT = 1  # enter a joint configuration, which the leader leaves automatically
    JOINT_EXPLICIT = 2  # enter a joint configuration, and stay until a change without steps is proposed


@dataclass(frozen=True, slots=True)
class Step:
    kind: StepKind
    member: Member


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """A membership change, whose ``steps`` take effect in order.

    A change without steps moves the cluster out of the joint configuration.
    """

    steps: tuple[Step, ...] = ()
    transition: Transition = Transition.AUTO

    @property
    def leaves_joint(self) -> bool:
        return not self.steps and self.transition is Transition.AUTO


def apply_change(membership: Membership, change: MembershipChange) -> Membership:
    """Return the membership that results from ``change``. Raise ``InvalidChange`` if the change cannot be applied."""
    if change.leaves_joint:
        return _leave_joint(membership)
    if membership.is_joint:
        raise InvalidChange(
            "another membership change is in progress (the cluster is in a joint configuration); retry when it has "
            "finished"
        )
    voters, learners = set(membership.voters), set(membership.learners)
    learners_next: set[Member] = set()
    for step in change.steps:
        member = step.member
        match step.kind:
            case StepKind.ADD_VOTER:
                voters.add(member)
                learners.discard(member)
                learners_next.discard(member)
            case StepKind.ADD_LEARNER:
                voters.discard(member)
                if member in membership.voters:
                    learners_next.add(member)
                else:
                    learners.add(member)
            case StepKind.REMOVE:
                voters.discard(member)
                learners.discard(member)
                learners_next.discard(member)
    if not voters:
        raise InvalidChange("this membership change would leave no voter; a cluster needs at least one")
    is_simple = len(voters ^ membership.voters) <= 1
    if change.transition is Transition.AUTO and is_simple:
        return Membership(frozenset(voters), learners=frozenset(learners | learners_next))
    return Membership(
        voters=frozenset(voters),
        outgoing=membership.voters,
        learners=frozenset(learners),
        learners_next=frozenset(learners_next),
        auto_leave=change.transition is not Transition.JOINT_EXPLICIT,
    )


def _leave_joint(membership: Membership) -> Membership:
    if not membership.is_joint:
        raise InvalidChange("cannot leave the joint configuration, because the cluster is not in one")
    return Membership(membership.voters, learners=membership.learners | membership.learners_next)


def encode_change(change: MembershipChange) -> bytes:
    parts = [_HEAD.pack(FORMAT, change.transition, len(change.steps))]
    for step in change.steps:
        peer_id = step.member.peer_id.encode()
        parts += [_STEP.pack(step.kind, len(peer_id), step.member.incarnation), peer_id]
    return b"".join(parts)


def decode_change(data: bytes) -> MembershipChange:
    """Decode a membership change. Raise ``ValueError`` if ``data`` was not produced by ``encode_change``."""
    try:
        form, transition, count = _HEAD.unpack_from(data)
        if form != FORMAT:
            raise ValueError(f"unsupported membership change format: expected {FORMAT}, got {form}")
        at, steps = _HEAD.size, []
        for _ in range(count):
            kind, size, incarnation = _STEP.unpack_from(data, at)
            at += _STEP.size
            if at + size > len(data):
                raise ValueError("the encoded membership change is truncated")
            steps.append(Step(StepKind(kind), Member(data[at : at + size].decode(), incarnation)))
            at += size
    except struct.error as error:
        raise ValueError("the encoded membership change is truncated") from error
    if at != len(data):
        raise ValueError(f"the encoded membership change has {len(data) - at} unexpected trailing bytes")
    return MembershipChange(tuple(steps), Transition(transition))
