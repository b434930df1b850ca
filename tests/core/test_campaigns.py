"""Tests when a member starts a campaign, and when it gives one up."""

from __future__ import annotations

from itertools import pairwise

import pytest

from tauraft.core.messages import (
    Append,
    Heartbeat,
    InstallSnapshot,
    Member,
    Membership,
    Message,
    Role,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tests.core.network import CLUSTER, voters
from tests.core.scripted import (
    TIMEOUT,
    A,
    B,
    C,
    D,
    E,
    Scripted,
    change_entry,
    entries,
    follower,
    leader,
    new_learner,
    only,
    recipients,
    removal,
    snapshot,
    started,
)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [(Heartbeat, (0,)), (Append, (1, 1, (), 0)), (InstallSnapshot, (snapshot(1),)), (VoteRequest, (1, 1))],
)
def test_hearing_a_leader_or_granting_a_vote_restarts_the_election_timeout(
    kind: type[Message], fields: tuple[object, ...]
) -> None:
    one = started([1])
    for _ in range(3):
        assert one.wait(TIMEOUT - 1) == []
        one.receive(kind, B, *fields)


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_campaign_restarts_the_election_timeout(pre_vote: bool) -> None:
    one = started(pre_vote=pre_vote)
    for _ in range(3):
        assert one.wait(TIMEOUT - 1) == []
        one.campaign()


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_campaigning_member_knows_no_leader(pre_vote: bool) -> None:
    one = follower(pre_vote=pre_vote)
    one.campaign()
    assert one.raft.leader is None


def test_each_pre_vote_draws_a_new_timeout() -> None:
    one = started()
    times = [tick for tick in range(10 * TIMEOUT) if one.wait()]
    assert len({later - earlier for earlier, later in pairwise(times)}) > 1


def test_a_learner_forgets_a_silent_leader() -> None:
    one = follower(membership=voters("bc", learners="a"))
    one.wait(2 * TIMEOUT)
    assert one.raft.leader is None


def test_a_leader_does_not_campaign() -> None:
    one = leader()
    assert one.campaign() == []
    assert one.raft.is_leader


def test_only_a_leaderless_follower_with_pre_vote_campaigns_at_start() -> None:
    campaigning = started()
    campaigning.campaign()
    for one in (campaigning, follower(), started(pre_vote=False)):
        one.raft.campaign_at_start()
        assert one.turn() == []


def test_a_campaign_at_start_ends_as_soon_as_a_majority_refuses() -> None:
    one = started()
    one.raft.campaign_at_start()
    for voter in (B, C):
        one.receive(VoteReply, voter, granted=False, is_pre_vote=True)
    assert one.raft.role is Role.FOLLOWER


def test_a_lost_connection_starts_no_campaign_if_no_leader_is_known() -> None:
    one = started()
    one.raft.leader_connection_lost()
    assert one.turn() == []


def test_without_pre_vote_a_lost_connection_only_makes_a_follower_forget_its_leader() -> None:
    one = follower(pre_vote=False)
    one.raft.leader_connection_lost()
    assert (one.turn(), one.raft.leader) == ([], None)


def test_a_candidate_stores_the_entries_that_tell_it_of_the_winner() -> None:
    one = started(pre_vote=False)
    one.campaign()
    one.receive(Append, B, 0, 0, entries(1, 1), commit=0)
    assert one.disk.terms() == [1]


def test_a_member_that_may_never_lead_steps_down_and_only_votes() -> None:
    one = leader()
    one.raft.never_lead()
    assert one.raft.role is Role.FOLLOWER
    assert one.wait(2 * TIMEOUT) == []
    assert one.receive(VoteRequest, B, 1, 1, term=2) == [VoteReply(A, B, 2, CLUSTER, granted=True)]


def test_an_outgoing_voter_can_lead_a_joint_configuration() -> None:
    one = leader(Membership(frozenset({B, C}), outgoing=frozenset({A, B})))
    assert recipients(Append, one.propose(b"x")) == [B, C]


@pytest.mark.parametrize(("removed", "role"), [(A, Role.FOLLOWER), (E, Role.PRE_CANDIDATE)])
def test_a_membership_change_ends_an_undecided_campaign_only_if_it_removes_the_candidate(
    removed: Member, role: Role
) -> None:
    one = follower(membership=voters("abcde"))
    one.receive(Append, B, 0, 0, (change_entry(1, removal(removed)),), commit=0)
    one.campaign()
    one.receive(VoteReply, C, granted=False, is_pre_vote=True, commit=1, commit_term=1)
    assert removed not in one.raft.membership.voters
    assert one.raft.role is role


def with_unapplied_change() -> Scripted:
    """Return a follower that has yet to apply two committed entries. The first is a membership change."""
    one = follower()
    one.is_applying_at_once = False
    one.receive(Append, B, 0, 0, (change_entry(1, new_learner(D)), *entries(2, 2)), commit=2)
    return one


def test_a_transferee_campaigns_once_it_has_applied_a_committed_membership_change() -> None:
    one = with_unapplied_change()
    assert one.receive(TimeoutNow, B) == []
    one.apply_one()
    assert recipients(VoteRequest, one.turn()) == [B, C]


def test_a_delayed_transfer_is_dropped_in_a_later_term() -> None:
    one = with_unapplied_change()
    one.receive(TimeoutNow, B)
    one.receive(Heartbeat, C, commit=0, term=2)
    one.apply_one()
    assert one.turn() == []


def test_a_timeout_that_finds_an_unapplied_membership_change_starts_over() -> None:
    one = with_unapplied_change()
    one.raft.tick(2 * TIMEOUT)
    one.apply_one()
    assert one.wait(TIMEOUT - 1) == []
    assert only(VoteRequest, one.wait(TIMEOUT))
