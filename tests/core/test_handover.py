"""Tests how a leader times membership changes and the transfer of its leadership."""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    EntryKind,
    TimeoutNow,
)
from tauraft.core.raft import MembershipChangeRefused
from tests.core.network import voters
from tests.core.scripted import (
    TIMEOUT,
    A,
    B,
    C,
    D,
    E,
    Scripted,
    appended,
    follower,
    leader,
    new_learner,
    only,
    recipients,
    removal,
)


def test_a_change_is_pending_on_the_leader_until_it_is_applied() -> None:
    one = leader()
    one.change(new_learner(D))
    assert one.raft.has_pending_change
    one.accepted_by(B, 2)
    assert not one.raft.has_pending_change
    assert not follower().raft.has_pending_change


def test_an_invalid_change_is_refused_before_it_reaches_the_log() -> None:
    one = leader()
    with pytest.raises(MembershipChangeRefused, match="invalid"):
        one.change(removal(A, B, C))
    assert one.raft.last_index == 1


def test_a_new_member_is_probed_at_once_even_if_commits_are_withheld() -> None:
    one = leader()
    one.raft.withhold_from_all_but(frozenset("bc"))
    one.change(new_learner(D))
    assert appended(one.accepted_by(B, 2), D) == [[]]


def test_the_end_of_a_joint_configuration_is_proposed_once() -> None:
    one = leader(voters("abcde"))
    one.change(removal(D, E))
    one.propose(b"x")
    for member in (B, C):
        one.accepted_by(member, 3)
    assert [entry.kind for entry in one.disk.log[1:]] == [EntryKind.CONFIG, EntryKind.BATCH, EntryKind.CONFIG]


def removed_leader() -> Scripted:
    """Return a leader that has applied its own removal, and whose entry 3 nobody has acknowledged."""
    one = leader()
    one.change(removal(A))
    one.propose(b"x")
    one.accepted_by(B, 2)
    return one


def test_a_removed_leader_leads_until_a_voter_has_its_whole_log() -> None:
    one = removed_leader()
    assert one.raft.is_leader
    assert recipients(TimeoutNow, one.accepted_by(C, 3)) == [C]
    assert not one.raft.is_leader


def test_a_removed_leader_proposes_no_membership_change() -> None:
    with pytest.raises(MembershipChangeRefused, match="not-leader"):
        removed_leader().change(new_learner(D))


def test_a_removed_leader_sends_its_last_entries_before_it_steps_down() -> None:
    one = leader()
    one.raft.withhold_from_all_but(frozenset())
    one.propose(b"x")
    one.accepted_by(B, 2)
    assert appended(one.change(removal(A)), C) == []
    assert appended(one.accepted_by(B, 3), C) == [[3]]
    assert not one.raft.is_leader


def test_a_transferee_is_told_to_campaign_only_when_it_has_the_whole_log() -> None:
    one = leader()
    one.propose(b"x", b"y")
    one.raft.transfer(B)
    assert not only(TimeoutNow, one.accepted_by(C, 3) + one.accepted_by(B, 2))
    assert recipients(TimeoutNow, one.accepted_by(B, 3)) == [B]


def test_each_transfer_gets_a_whole_election_timeout() -> None:
    one = leader()
    for target in (B, C):
        one.raft.transfer(target)
        one.wait(TIMEOUT - 1)
        assert one.raft.status().transferee == target


def test_a_transfer_outlasts_a_change_that_keeps_its_target() -> None:
    one = leader()
    one.change(new_learner(D))
    one.raft.transfer(C)
    one.accepted_by(B, 2)
    assert one.raft.status().transferee == C
