"""Tests how members show and check that they are alive: in normal operation, when idle, and when busy."""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    Append,
    Heartbeat,
    HeartbeatReply,
    Role,
    VoteReply,
)
from tests.core.network import CLUSTER
from tests.core.scripted import (
    TIMEOUT,
    A,
    B,
    C,
    follower,
    leader,
    only,
    recipients,
    started,
)


def test_heartbeats_are_sent_once_per_interval() -> None:
    one = leader(heartbeat_ticks=3)
    assert [tick for tick in range(1, 10) if one.wait()] == [3, 6, 9]


def test_only_periodic_heartbeats_carry_the_payload() -> None:
    one = leader()
    one.raft.set_heartbeat_payload(b"clock")
    assert [beat.payload for beat in only(Heartbeat, one.wait() + one.read(1), B)] == [b"clock", b""]


def test_a_reply_payload_is_used_for_one_heartbeat() -> None:
    one = follower()
    one.raft.step(Heartbeat(B, A, 1, CLUSTER, commit=0), b"clock")
    assert [reply.payload for reply in only(HeartbeatReply, one.receive(Heartbeat, B, commit=0))] == [b"clock", b""]


def test_one_append_reply_per_election_timeout_keeps_a_leader_in_office() -> None:
    one = leader()
    for _ in range(3):
        one.wait(TIMEOUT)
        one.accepted_by(B, 1)
    assert one.raft.is_leader


def test_a_slow_election_does_not_shorten_the_time_for_the_first_replies() -> None:
    one = started(pre_vote=False)
    one.campaign()
    one.wait(TIMEOUT - 1)
    one.receive(VoteReply, B, granted=True)
    one.wait(2 * TIMEOUT - 1)
    assert one.raft.is_leader


def test_without_check_quorum_an_isolated_leader_stays_in_office() -> None:
    one = leader(check_quorum=False)
    one.wait(3 * TIMEOUT)
    assert one.raft.is_leader


# Idle members.


def test_a_follower_is_quiet_only_when_its_whole_log_is_applied() -> None:
    one = follower([1])
    assert not one.raft.is_quiet
    one.receive(Heartbeat, B, commit=1)
    assert one.raft.is_quiet


def test_a_follower_is_quiet_only_with_a_leader_whose_term_is_stored() -> None:
    one = started()
    assert not one.raft.is_quiet
    one.step(Heartbeat, B, commit=0, term=1)
    assert not one.raft.is_quiet
    one.turn()
    assert one.raft.is_quiet


def test_a_leader_is_quiet_only_when_every_member_has_its_whole_log() -> None:
    one = leader()
    one.propose(b"x")
    one.accepted_by(B, 2)
    assert not one.raft.is_quiet
    one.accepted_by(C, 2)
    assert one.raft.is_quiet


@pytest.mark.parametrize(("method", "argument"), [("read_index", 1), ("transfer", B), ("report_unreachable", B)])
def test_a_leader_is_not_quiet_during_a_read_a_transfer_or_a_probe(method: str, argument: object) -> None:
    one = leader()
    getattr(one.raft, method)(argument)
    assert not one.raft.is_quiet


def test_a_quiet_leader_sends_nothing_but_steps_down_without_a_quorum() -> None:
    one = leader()
    for _ in range(2):
        one.raft.tick_quietly(TIMEOUT)
    assert (one.turn(), one.raft.role) == ([], Role.FOLLOWER)


def test_a_quiet_follower_campaigns_when_its_leader_is_silent() -> None:
    one = follower()
    one.raft.tick_quietly(2 * TIMEOUT)
    assert one.raft.role is Role.PRE_CANDIDATE


# Busy members.


def test_a_busy_follower_sends_one_reply_that_confirms_no_read() -> None:
    one = follower()
    one.receive(Heartbeat, B, commit=0, read_context=7)
    assert one.raft.signs_of_life() == (HeartbeatReply(A, B, 1, CLUSTER, read_context=0),)
    assert one.turn() == []


def test_a_busy_follower_is_silent_without_a_leader_whose_term_is_stored() -> None:
    one = started()
    assert one.raft.signs_of_life() == ()
    one.step(Heartbeat, B, commit=0, term=1)
    assert one.raft.signs_of_life() == ()


def test_a_busy_leader_sends_every_member_a_heartbeat_and_the_commit_index() -> None:
    one = leader()
    one.raft.withhold_from_all_but(frozenset())
    one.propose(b"x")
    one.accepted_by(B, 2)
    sent = one.raft.signs_of_life()
    assert recipients(Heartbeat, sent) == [B, C]
    assert [(append.to, append.commit) for append in only(Append, sent)] == [(B, 2), (C, 2)]
