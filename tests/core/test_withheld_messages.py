"""Tests which messages a leader delays, and that it tells its driver exactly when some are waiting."""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    Append,
    Heartbeat,
    HeartbeatReply,
    Member,
    ReadIndexRequest,
)
from tauraft.core.roles.leader import MAX_WITHHELD_BYTES
from tests.core.scripted import (
    B,
    C,
    Scripted,
    elected,
    follower,
    leader,
    only,
    recipients,
)


def with_spare_c(**options: int) -> Scripted:
    """Return a leader that has sent entry 2 to both followers, and has committed it with B's reply."""
    one = leader(**options)
    one.raft.withhold_from_all_but(frozenset())
    one.propose(b"x")
    one.accepted_by(B, 2)
    return one


def test_a_follower_withholds_nothing() -> None:
    assert not follower().raft.withholds(with_commit=True)


def test_a_commit_index_alone_waits_for_send_withheld() -> None:
    one = with_spare_c()
    assert one.raft.withholds(with_commit=True) and not one.raft.withholds(with_commit=False)
    one.raft.send_withheld()
    assert [(append.to, append.commit) for append in only(Append, one.turn())] == [(B, 2), (C, 2)]
    assert not one.raft.withholds(with_commit=True)


def test_a_single_entry_up_to_the_size_limit_is_withheld() -> None:
    one = with_spare_c()
    assert recipients(Append, one.propose(bytes(MAX_WITHHELD_BYTES))) == [B]
    assert one.raft.withholds(with_commit=False)


def test_entries_that_leave_with_the_next_ready_do_not_count_as_withheld() -> None:
    one = leader()
    one.raft.propose(b"x")
    assert not one.raft.withholds(with_commit=True)


def test_what_waits_for_a_full_window_does_not_count_as_withheld() -> None:
    one = with_spare_c(max_inflight=1)
    one.propose(b"y")
    assert not one.raft.withholds(with_commit=True)


def test_a_round_is_no_longer_withheld_once_it_is_sent_to_everyone() -> None:
    one = with_spare_c()
    one.read(7)
    one.raft.send_withheld()
    assert not one.raft.withholds(with_commit=False)


def test_a_read_goes_to_the_majority_that_confirmed_the_previous_one() -> None:
    one = with_spare_c()
    one.wait()
    assert recipients(Heartbeat, one.read(7)) == [B, C]
    one.receive(HeartbeatReply, C, read_context=1)
    one.receive(HeartbeatReply, B, read_context=1)
    assert recipients(Heartbeat, one.read(8)) == [C]


def test_the_confirmation_of_an_older_round_makes_no_member_spare() -> None:
    one = with_spare_c()
    one.read(7)
    one.read(8)
    one.wait()
    one.receive(HeartbeatReply, B, read_context=1)
    assert recipients(Append, one.propose(b"y")) == [B, C]


def test_a_member_that_is_being_probed_is_not_spare() -> None:
    one = elected()
    one.raft.withhold_from_all_but(frozenset())
    one.accepted_by(B, 1)
    assert recipients(Heartbeat, one.read(7)) == [B, C]


@pytest.mark.parametrize("reader", [B, C], ids=["needed", "spare"])
def test_a_reading_follower_gets_the_commit_index_only_if_it_lacks_it(reader: Member) -> None:
    one = with_spare_c()
    for number, commits in [(1, [2]), (2, [])]:
        one.receive(ReadIndexRequest, reader, context=number)
        sent = one.receive(HeartbeatReply, B, read_context=number)
        assert [append.commit for append in only(Append, sent, reader)] == commits
