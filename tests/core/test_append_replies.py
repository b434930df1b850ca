"""Tests what a leader sends after an acknowledgement, a rejection or the loss of its Appends."""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Index,
    TimeoutNow,
)
from tauraft.core.raft import ProposalDropped
from tests.core.network import CLUSTER, voters
from tests.core.scripted import (
    A,
    B,
    C,
    D,
    Scripted,
    appended,
    elected,
    follower,
    leader,
    only,
)

each_window = pytest.mark.parametrize("limit", ["max_inflight", "max_inflight_bytes"])


def with_full_window(limit: str) -> Scripted:
    """Return a leader that has sent the entries 2 and 3 singly, and has no room to send 4 to 6."""
    one = leader(max_append_bytes=1, **{limit: 2})
    assert appended(one.propose(*[b"x"] * 5), B) == [[2], [3]]
    return one


@each_window
def test_an_acknowledgement_frees_only_its_own_part_of_the_window(limit: str) -> None:
    assert appended(with_full_window(limit).accepted_by(B, 2), B) == [[4]]


@each_window
def test_a_repeated_acknowledgement_does_not_open_the_window(limit: str) -> None:
    one = with_full_window(limit)
    assert one.accepted_by(B, 1) == []
    assert one.progress(B).is_paused


@pytest.mark.parametrize("window", [{"max_inflight": 1}, {"max_inflight_bytes": 2}], ids=["messages", "bytes"])
def test_a_partly_acknowledged_append_still_fills_the_window(window: dict[str, int]) -> None:
    one = leader(**window)
    one.propose(b"x", b"y")
    assert appended(one.propose(b"z") + one.accepted_by(B, 2), B) == []


@each_window
def test_a_heartbeat_reply_lets_one_empty_append_through_a_full_window(limit: str) -> None:
    one = with_full_window(limit)
    assert appended(one.receive(HeartbeatReply, B), B) == [[]]
    assert appended(one.accepted_by(C, 3), B) == []


@each_window
def test_lost_appends_are_sent_again_with_an_empty_window(limit: str) -> None:
    one = with_full_window(limit)
    assert appended(one.receive(AppendReply, B, ok=False, match=2, hint_index=1), B) == [[2]]
    assert appended(one.accepted_by(B, 2), B) == [[3], [4]]


@pytest.mark.parametrize("acknowledged", [2, 3])
def test_a_late_acknowledgement_spares_the_leader_from_sending_entries_again(acknowledged: Index) -> None:
    one = leader()
    one.propose(b"x", b"y")
    one.raft.report_unreachable(B)
    one.step(AppendReply, B, ok=True, match=1)
    one.step(AppendReply, B, ok=True, match=acknowledged)
    assert [append.prev_index for append in only(Append, one.turn(), B)] == [acknowledged]


def test_a_repeated_rejection_causes_no_second_probe() -> None:
    one = elected([1, 1, 1])
    for expected in ([1], []):
        sent = one.receive(AppendReply, B, ok=False, match=3, hint_index=1)
        assert [probe.prev_index for probe in only(Append, sent)] == expected


def test_a_rejection_that_an_acknowledgement_has_overtaken_is_ignored() -> None:
    one = leader(voters("ab"))
    one.propose(b"x")
    (second,) = only(Append, one.propose(b"y"))
    one.accepted_by(B, 2)
    before = one.progress(B)
    assert one.receive(AppendReply, B, ok=False, match=2, sequence=second.sequence) == []
    assert one.progress(B) == before


def test_a_heartbeat_reply_causes_at_most_one_empty_append() -> None:
    one = leader(voters("abcde"))
    one.propose(b"x")
    assert appended(one.receive(HeartbeatReply, B) + one.accepted_by(C, 2), B) == [[]]


def test_new_entries_take_the_place_of_an_empty_append() -> None:
    one = leader()
    one.raft.propose(b"x")
    assert appended(one.receive(HeartbeatReply, B), B) == [[2]]


def test_a_commit_by_the_leaders_own_write_is_announced_at_once() -> None:
    one = leader()
    one.is_writing_at_once = False
    one.propose(b"x")
    one.accepted_by(B, 2)
    one.finish_write()
    assert [append.commit for append in only(Append, one.turn(), B)] == [2]


def test_a_commit_index_that_may_have_been_lost_is_sent_again() -> None:
    one = leader()
    one.propose(b"x")
    one.accepted_by(C, 2)
    one.raft.report_unreachable(B)
    assert [append.commit for append in only(Append, one.accepted_by(B, 2), B)] == [2]


def test_a_commit_makes_room_for_exactly_the_committed_bytes() -> None:
    one = leader(max_uncommitted_bytes=4)
    one.propose(b"ab", b"cd")
    one.accepted_by(B, 2)
    one.propose(b"ef")
    with pytest.raises(ProposalDropped, match="overloaded"):
        one.propose(b"g")


def test_a_follower_answers_an_append_below_its_commit_index_with_that_index() -> None:
    one = follower([1, 1])
    one.receive(Heartbeat, B, commit=2)
    assert one.receive(Append, B, 0, 0, (), commit=0) == [AppendReply(A, B, 1, CLUSTER, ok=True, match=2)]


def test_a_leader_ignores_messages_and_reports_about_a_non_member() -> None:
    one = leader()
    before = one.raft.status()
    one.raft.report_unreachable(D)
    one.raft.forget_progress(D)
    assert one.receive(TimeoutNow, D) == []
    assert one.raft.status() == before
