"""Tests how members treat acknowledgements of entries that a disk has since lost (SAFETY 14, 23)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tauraft.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    ReadIndexReply,
    ReadIndexRequest,
)
from tests.core.network import voters
from tests.core.scripted import (
    TIMEOUT,
    B,
    C,
    D,
    Scripted,
    appended,
    change_entry,
    follower,
    leader,
    new_learner,
    only,
    recipients,
    started,
)


def distrust_b(one: Scripted) -> None:
    """Let B reject a later Append for lack of an entry that it has acknowledged."""
    one.receive(AppendReply, B, ok=False, match=one.progress(B).match, sequence=1_000)
    assert one.progress(B).is_distrusted


def forget_b(one: Scripted) -> None:
    one.raft.forget_progress(B)


@pytest.mark.parametrize("lose", [distrust_b, forget_b])
def test_an_acknowledgement_of_a_lost_entry_does_not_count_towards_its_commit(lose: Callable[[Scripted], None]) -> None:
    one = leader(voters("abcde"))
    one.propose(b"x")
    one.accepted_by(B, 2)
    lose(one)
    one.accepted_by(C, 2)
    assert one.raft.commit == 1
    one.accepted_by(D, 2)
    assert one.raft.commit == 2


def test_a_distrusted_member_gets_no_entries_and_commits_none() -> None:
    one = leader()
    distrust_b(one)
    assert one.progress(B).is_paused
    one.raft.report_unreachable(B)
    assert recipients(Append, one.propose(b"x")) == [C]
    one.accepted_by(B, 2)
    assert one.raft.commit == 1


def test_a_distrusted_members_earlier_reply_confirms_no_read() -> None:
    one = leader(voters("abcde"))
    one.read(7)
    one.receive(HeartbeatReply, B, read_context=1)
    distrust_b(one)
    one.receive(HeartbeatReply, C, read_context=1)
    assert one.answered == []


def test_a_distrusted_member_does_not_keep_a_leader_in_office() -> None:
    one = leader(voters("ab"))
    distrust_b(one)
    one.raft.peer_at_work("b")
    one.wait(TIMEOUT)
    assert not one.raft.is_leader


def test_a_transfer_ends_when_its_target_is_distrusted() -> None:
    one = leader()
    one.raft.transfer(B)
    distrust_b(one)
    assert one.raft.status().transferee is None


def test_a_leader_with_a_distrusted_member_is_not_quiet() -> None:
    one = leader()
    distrust_b(one)
    assert not one.raft.is_quiet


def test_a_member_whose_progress_is_forgotten_is_probed_and_gets_the_lost_entries() -> None:
    one = leader()
    distrust_b(one)
    forget_b(one)
    (probe,) = only(Append, one.turn(), B)
    assert appended(one.receive(AppendReply, B, ok=False, match=probe.prev_index, sequence=probe.sequence), B) == [[1]]


def test_a_heartbeat_commits_what_is_left_of_the_leaders_own_entries() -> None:
    one = started([1, 2])
    one.raft.may_vote = False
    one.receive(Heartbeat, B, commit=3)
    assert one.data == [b"1", b"2"]


def test_a_heartbeat_does_not_commit_entries_that_a_lost_write_may_have_replaced() -> None:
    one = started([1, 1])
    one.raft.may_vote = False
    assert recipients(HeartbeatReply, one.receive(Heartbeat, B, commit=2, term=2)) == [B]
    assert one.data == []


def test_a_heartbeat_commits_entries_of_an_earlier_term_on_an_intact_disk() -> None:
    one = started([1, 1])
    one.receive(Heartbeat, B, commit=2, term=2)
    assert one.data == [b"1", b"2"]


def test_a_member_that_may_have_lost_a_term_confirms_reads_only_after_its_own_was_answered() -> None:
    one = started([1])
    one.raft.may_vote, one.raft.may_have_lost_term = False, True

    def confirmed() -> list[int]:
        return [reply.read_context for reply in only(HeartbeatReply, one.receive(Heartbeat, B, 2, read_context=5))]

    (request,) = only(ReadIndexRequest, one.receive(Heartbeat, B, commit=0))
    one.receive(ReadIndexReply, B, request.context - 1, index=2)  # an answer to an earlier process
    assert confirmed() == [0]
    one.receive(ReadIndexReply, B, request.context, index=2)
    assert confirmed() == [5]


def test_the_only_other_voter_is_doubted_while_a_membership_change_is_unapplied() -> None:
    one = follower(membership=voters("ab"))
    one.raft.may_have_lost_term = True
    one.step(Append, B, 0, 0, (change_entry(1, new_learner(C)),), commit=1)
    assert one.raft.doubts_leader()
    one.turn()
    assert not one.raft.doubts_leader()


def test_the_only_other_voter_is_doubted_if_a_stored_membership_change_may_be_committed() -> None:
    """A third voter may have been added, and elected with the lost vote, before this member learned of the commit."""
    one = follower(membership=voters("ab"))
    one.receive(Append, B, 0, 0, (change_entry(1, new_learner(C)),), commit=0)
    one.raft.may_have_lost_term = True
    assert one.raft.doubts_leader()
