"""Tests when a leader starts a round of heartbeats for reads, and which replies count (SAFETY 19)."""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    Heartbeat,
    HeartbeatReply,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
)
from tauraft.core.reads import AskedRead, PendingReads
from tests.core.network import voters
from tests.core.scripted import (
    A,
    B,
    C,
    D,
    elected,
    follower,
    leader,
    new_learner,
    only,
    recipients,
    removal,
)


def rounds(sent: list[Message]) -> list[int]:
    return [beat.read_context for beat in only(Heartbeat, sent, B)]


def test_a_tick_starts_no_round_if_no_read_waits() -> None:
    assert rounds(leader().wait()) == [0]


def test_the_first_commit_starts_a_round_for_the_waiting_reads() -> None:
    one = elected()
    assert one.read(7) == []
    assert rounds(one.accepted_by(B, 1)) == [1]


def test_during_an_unconfirmed_round_only_a_tick_starts_the_next() -> None:
    one = leader(voters("abcde"))
    assert rounds(one.read(7) + one.read(8)) == [1]
    assert rounds(one.receive(HeartbeatReply, B, read_context=1)) == []
    assert rounds(one.propose(b"x") + one.accepted_by(B, 2) + one.accepted_by(C, 2)) == []
    assert rounds(one.wait()) == [2]


def test_a_reply_to_a_round_that_has_not_begun_confirms_nothing() -> None:
    one = leader()
    one.receive(HeartbeatReply, B, read_context=1)
    one.read(7)
    assert one.answered == []


def test_a_repeated_or_older_reply_does_not_change_what_a_member_has_confirmed() -> None:
    reads = PendingReads(A)
    for _ in range(2):
        reads.start_round(A, commit=1)
    assert [reads.acknowledged(B, number) for number in (2, 2, 1)] == [True, False, False]
    assert reads.acknowledged_by(B) == 2


@pytest.mark.parametrize("writes", [0, 1])
def test_a_read_is_answered_when_a_smaller_quorum_has_already_confirmed_it(writes: int) -> None:
    one = leader(voters("ab"))
    one.change(removal(B))
    one.propose(*[b"x"] * writes)
    one.read(7)
    one.accepted_by(B, 2)
    assert one.answered == [7]


def test_a_read_is_answered_although_its_member_was_removed_meanwhile() -> None:
    one = leader()
    one.receive(ReadIndexRequest, C, context=7)
    one.change(removal(C))
    one.accepted_by(B, 2)
    assert recipients(ReadIndexReply, one.receive(HeartbeatReply, B, read_context=1)) == [C]


def test_a_leader_drops_reads_beyond_its_limit() -> None:
    reads, read = PendingReads(A), AskedRead(None, 7)
    for _ in range(65_537):
        reads.ask(read)
    reads.start_round(A, commit=1)
    assert len(reads.confirmed(1)) == 65_536


def test_a_follower_forgets_its_oldest_read_beyond_its_limit() -> None:
    one = follower()
    for context in range(4_097):
        one.raft.read_index(context)
    for request in only(ReadIndexRequest, one.turn())[:2]:
        one.receive(ReadIndexReply, B, request.context, index=1)
    assert one.answered == [1]


def test_a_follower_drops_its_reads_when_it_loses_its_leader() -> None:
    one = follower()
    (request,) = only(ReadIndexRequest, one.read(7))
    one.raft.forget_leader()
    one.receive(ReadIndexReply, B, request.context, index=1)
    assert one.answered == []


def test_a_membership_change_starts_no_round_before_the_first_commit() -> None:
    one = elected([1])
    one.read(7)
    one.raft.apply_membership(new_learner(D))
    assert rounds(one.turn()) == []
