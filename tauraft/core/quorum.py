"""Quorum calculations, as pure functions.

A joint configuration needs a majority of both the old and the new voters (Raft thesis 4.3). Outside a joint
configuration, the set of old (outgoing) voters is empty. An empty set counts as agreeing to everything, so the same
code handles both cases.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from enum import IntEnum

from tauraft.core.messages import Member, Membership

UNBOUNDED = (1 << 63) - 1


class VoteResult(IntEnum):
    PENDING = 0
    LOST = 1
    WON = 2


def committed_index(voters: Collection[Member], match: Callable[[Member], int]) -> int:
    """Return the highest index that a majority of ``voters`` has stored."""
    count = len(voters)
    if count == 1:
        (only,) = voters
        return match(only)
    if not count:
        return UNBOUNDED
    return sorted(map(match, voters))[(count - 1) // 2]


def joint_committed_index(membership: Membership, match: Callable[[Member], int]) -> int:
    voters = membership.voters
    if membership.outgoing:
        return min(committed_index(voters, match), committed_index(membership.outgoing, match))
    return sorted(map(match, voters))[(len(voters) - 1) // 2] if voters else UNBOUNDED


def vote_result(voters: Collection[Member], votes: Mapping[Member, bool]) -> VoteResult:
    if not voters:
        return VoteResult.WON
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote:
            granted += 1
        elif vote is False:
            refused += 1
    needed = len(voters) // 2 + 1
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.LOST if len(voters) - refused < needed else VoteResult.PENDING


def joint_vote_result(membership: Membership, votes: Mapping[Member, bool]) -> VoteResult:
    """Return the result of an election. In a joint configuration, a win needs both the old and the new majority."""
    incoming, outgoing = vote_result(membership.voters, votes), vote_result(membership.outgoing, votes)
    if VoteResult.LOST in (incoming, outgoing):
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in (incoming, outgoing) else VoteResult.WON
