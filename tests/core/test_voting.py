"""Tests which requests get a vote, and what a vote or its refusal changes."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tauraft.core.messages import (
    HardState,
    Heartbeat,
    Member,
    Message,
    Role,
    VoteReply,
    VoteRequest,
)
from tests.core.network import CLUSTER
from tests.core.scripted import (
    TIMEOUT,
    A,
    B,
    C,
    D,
    Scripted,
    follower,
    only,
    recipients,
    started,
)


def is_granted(sent: list[Message]) -> bool:
    return any(reply.granted for reply in only(VoteReply, sent))


def pre_candidate(terms: Sequence[int] = (1,)) -> Scripted:
    one = started(terms)
    one.campaign()
    return one


def test_a_granted_pre_vote_changes_neither_the_term_nor_the_vote() -> None:
    one = started([1])
    assert is_granted(one.receive(VoteRequest, B, 1, 1, is_pre_vote=True, term=2))
    assert one.disk.hard_state == HardState(1, None)


@pytest.mark.parametrize("is_pre_vote", [False, True])
def test_no_vote_is_granted_for_a_term_whose_leader_is_known(is_pre_vote: bool) -> None:
    assert not is_granted(follower().receive(VoteRequest, C, 9, 1, is_pre_vote))


def test_a_follower_ignores_candidates_for_exactly_the_shortest_election_timeout() -> None:
    one = follower()
    one.wait(TIMEOUT - 1)
    assert one.receive(VoteRequest, C, 0, 0, term=2) == []
    one.wait()
    assert one.raft.leader == B, "its own timeout is longer"
    assert is_granted(one.receive(VoteRequest, C, 0, 0, term=2))


def test_a_candidate_whose_addition_is_not_applied_yet_gets_a_vote() -> None:
    assert is_granted(started().receive(VoteRequest, D, 1, 1, term=2))


def test_a_message_in_the_members_own_name_is_dropped() -> None:
    one = started()
    assert one.receive(VoteRequest, A, 0, 0, term=5) == []
    assert one.raft.term == 0


def test_of_the_requests_from_an_older_term_only_a_pre_vote_is_answered() -> None:
    one = started([3])
    assert one.receive(VoteRequest, B, 0, 0, term=2) == []
    assert one.receive(VoteRequest, B, 0, 0, is_pre_vote=True, term=2) == [VoteReply(A, B, 3, CLUSTER, False, True)]


@pytest.mark.parametrize("disabled", ["pre_vote", "check_quorum"])
def test_a_leader_of_an_older_term_is_told_the_current_term(disabled: str) -> None:
    (reply,) = started([3], **{disabled: False}).receive(Heartbeat, B, commit=0, term=2)
    assert (reply.to, reply.term) == (B, 3)


def test_a_vote_from_a_later_term_does_not_elect_a_candidate() -> None:
    one = started(pre_vote=False)
    one.campaign()
    one.receive(VoteReply, B, granted=True, term=2)
    assert (one.raft.role, one.raft.term) == (Role.FOLLOWER, 2)


@pytest.mark.parametrize(("commit_term", "applied"), [(1, [b"1"]), (2, [])])
def test_a_refusal_commits_an_entry_only_if_the_voter_has_the_same_entry(
    commit_term: int, applied: list[bytes]
) -> None:
    one = pre_candidate()
    one.receive(VoteReply, B, granted=False, is_pre_vote=True, commit=1, commit_term=commit_term, term=2)
    assert one.data == applied


def test_a_pre_candidate_yields_to_a_rival_with_a_longer_log() -> None:
    one = pre_candidate()
    assert is_granted(one.receive(VoteRequest, B, 2, 1, is_pre_vote=True, term=2))
    assert one.raft.role is Role.FOLLOWER


def test_a_candidate_keeps_campaigning_after_it_grants_a_pre_vote() -> None:
    one = started([1], pre_vote=False)
    one.campaign()
    assert is_granted(one.receive(VoteRequest, B, 2, 1, is_pre_vote=True, term=3))
    assert one.raft.role is Role.CANDIDATE


@pytest.mark.parametrize(
    ("last_index", "is_pre_vote", "term", "asked"),
    [(1, True, 2, [B]), (2, True, 2, []), (1, False, 1, [])],
    ids=["shorter log", "equal log", "real election"],
)
def test_a_pre_candidate_asks_a_rival_again_only_if_its_pre_vote_must_fail(
    last_index: int, is_pre_vote: bool, term: int, asked: list[Member]
) -> None:
    sent = pre_candidate([1, 1]).receive(VoteRequest, B, last_index, 1, is_pre_vote, term=term)
    assert recipients(VoteRequest, sent) == asked


def test_a_pre_candidate_does_not_ask_a_rival_again_that_is_only_behind_in_its_term() -> None:
    one = started([1])
    one.receive(VoteRequest, C, 1, 1, term=2)
    one.campaign()
    assert not only(VoteRequest, one.receive(VoteRequest, B, 1, 1, is_pre_vote=True, term=2))


def test_a_follower_that_refuses_a_pre_vote_asks_for_no_votes() -> None:
    assert not only(VoteRequest, started([1]).receive(VoteRequest, B, 0, 0, is_pre_vote=True, term=2))
