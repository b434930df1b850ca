"""Tests linearizable reads and leadership transfer (Raft thesis, sections 6.4 and 3.10)."""

from __future__ import annotations

import pytest

from tauraft.core.membership import MembershipChange, Step, StepKind
from tauraft.core.messages import (
    Append,
    Heartbeat,
    HeartbeatReply,
    Membership,
    ReadIndexReply,
    ReadState,
    TimeoutNow,
    VoteRequest,
)
from tauraft.core.raft import ProposalDropped, TransferRefused
from tests.core.network import CLUSTER, Network, member, members

A, B, C = member("a"), member("b"), member("c")


def test_a_leader_answers_a_read_once_a_majority_confirmed_it() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("a")
    leader.read_index(7)
    network.settle()
    assert network.replicas["a"].reads == []
    network.heal()
    network.tick()
    assert network.replicas["a"].reads == [ReadState(7, leader.commit)]


def test_a_followers_read_index_returns_the_commit_index_with_its_context() -> None:
    network = Network("abc")
    leader = network.elect("a")
    leader.propose(b"x")
    network.settle()
    network["b"].read_index(3)
    network["b"].read_index(4)
    network.settle()
    assert network.replicas["b"].reads == [ReadState(3, leader.commit), ReadState(4, leader.commit)]


@pytest.mark.parametrize("silent", ["bc", "de"], ids=["old voters", "new voters"])
def test_a_read_in_a_joint_configuration_needs_both_majorities(silent: str) -> None:
    joint = Membership(voters=frozenset(members("ade")), outgoing=frozenset(members("abc")))
    network = Network("")
    for name in "abcde":
        network.add(name, joint)
    leader = network.elect("a")
    for name in silent:
        network.isolate(name)
    leader.read_index(7)
    network.tick()
    assert network.replicas["a"].reads == [], "one majority alone has confirmed the read"
    network.heal()
    network.tick()
    assert network.replicas["a"].reads == [ReadState(7, leader.commit)]


def test_a_deposed_leader_answers_no_read() -> None:
    network = Network("abc", check_quorum=False)
    network.elect("a")
    network.isolate("a")
    network.elect("b")
    network["b"].propose(b"newer")
    network.settle()
    network["a"].read_index(1)
    network.settle()
    network.heal()
    network.tick(2)
    assert network.replicas["a"].reads == []
    assert not network["a"].is_leader


def test_a_new_leader_answers_reads_only_after_its_first_commit() -> None:
    network = Network("abc")
    network.drops = lambda message: isinstance(message, Append)
    leader = network.elect("a")
    leader.read_index(1)
    network.tick()
    assert network.replicas["a"].reads == []
    network.drops = lambda message: False
    network.tick(3)
    assert network.replicas["a"].reads == [ReadState(1, 1)]


def test_a_single_voter_answers_a_read_at_once() -> None:
    network = Network("a")
    network.elect("a").read_index(1)
    assert network["a"].ready().reads == (ReadState(1, 1),)


def test_a_learner_reads_through_the_leader_but_confirms_nothing() -> None:
    network = Network("ab", learners="c")
    network.elect("a")
    network["c"].read_index(9)
    network.settle()
    assert network.replicas["c"].reads == [ReadState(9, 1)]
    network.isolate("b")
    network["a"].read_index(1)
    network.settle()
    assert network.replicas["a"].reads == []


def test_a_late_answer_to_an_earlier_process_answers_no_read_of_this_one() -> None:
    network = Network("abc")
    network.elect("a")
    late: list[ReadIndexReply] = []

    def keep(message: object) -> bool:
        if isinstance(message, ReadIndexReply):
            late.append(message)
            return True
        return False

    network.drops = keep
    network["b"].read_index(1)
    network.settle()
    network.replicas["b"].crash()
    network.drops = lambda message: False
    network.tick()
    network.isolate("a")
    network["b"].read_index(1)
    network.settle()
    network["b"].step(late[0])
    network.settle()
    assert network.replicas["b"].reads == []


def test_many_reads_share_a_round() -> None:
    network = Network("abc")
    leader = network.elect("a")
    for context in range(1, 100):
        leader.read_index(context)
    network.delivered.clear()
    network.settle()
    assert len(network.replicas["a"].reads) == 99
    assert sum(isinstance(message, Heartbeat) for message in network.delivered) == 4


def test_a_doubled_or_older_heartbeat_reply_confirms_nothing_new() -> None:
    network = Network("abcde")
    leader = network.elect("a")
    leader.read_index(1)
    network.replicas["a"].turn()
    for _ in range(3):
        leader.step(HeartbeatReply(B, A, leader.term, CLUSTER, 1))
    leader.step(HeartbeatReply(C, A, leader.term, CLUSTER, 0))
    assert leader.ready().reads == ()
    leader.step(HeartbeatReply(C, A, leader.term, CLUSTER, 1))
    assert leader.ready().reads == (ReadState(1, 1),)


def test_without_a_leader_a_read_is_dropped() -> None:
    network = Network("abc")
    network["a"].read_index(1)
    assert not network["a"].has_ready()


# Transfer.


def test_leadership_transfers_to_an_up_to_date_voter() -> None:
    network = Network("abc")
    network.elect("a").transfer(B)
    network.settle()
    assert network.leaders() == ["b"]
    assert network["a"].leader == B


def test_leadership_goes_to_a_lagging_voter_after_it_caught_up() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    for _ in range(5):
        leader.propose(b"x")
        network.settle()
    network.heal()
    leader.transfer(C)
    network.tick(2)
    assert network.leaders() == ["c"]
    assert network["c"].log.last_index >= 6


def test_proposals_are_refused_during_a_transfer_and_taken_again_after_it_was_given_up() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    leader.propose(b"x")
    network.settle()
    leader.transfer(C)
    with pytest.raises(ProposalDropped) as dropped:
        leader.propose(b"y")
    assert dropped.value.reason == "transferring"
    network.tick(10)
    assert leader.is_leader
    leader.propose(b"z")


def test_a_later_transfer_replaces_an_earlier_one() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    leader.propose(b"x")
    network.settle()
    leader.transfer(C)
    leader.transfer(B)
    network.settle()
    assert network.leaders() == ["b"]


def test_a_transfer_to_a_non_voter_or_by_a_follower_is_refused() -> None:
    network = Network("ab", learners="c")
    leader = network.elect("a")
    for to in (C, member("x"), member("b", 2)):
        with pytest.raises(TransferRefused):
            leader.transfer(to)
    with pytest.raises(TransferRefused):
        network["b"].transfer(A)
    leader.transfer(A)
    network.settle()
    assert network.leaders() == ["a"]


def test_a_transfer_succeeds_despite_check_quorum_and_pre_vote() -> None:
    network = Network("abc", check_quorum=True, pre_vote=True)
    network.elect("a")
    network.tick(2)
    network["a"].transfer(C)
    network.settle()
    assert network.leaders() == ["c"]


def test_a_learner_told_to_campaign_does_not() -> None:
    network = Network("ab", learners="c")
    network.elect("a")
    network["c"].step(TimeoutNow(A, C, network["a"].term, CLUSTER))
    network.settle()
    assert network.leaders() == ["a"]


def test_leadership_goes_to_a_voter_that_needs_a_snapshot_after_it_has_it() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    for _ in range(3):
        leader.propose(b"x")
        network.settle()
    one = network.replicas["a"]
    one.disk.take_snapshot(leader.log.applied, leader.membership)
    one.crash()
    network["b"].forget_leader()
    leader = network.elect("a")
    network.heal()
    network.tick(2)
    network["a"].transfer(C)
    network.tick(3)
    assert network.leaders() == ["c"]
    assert network.replicas["c"].disk.base[0] > 0


def test_a_newer_term_ends_a_transfer() -> None:
    network = Network("abc", check_quorum=False, pre_vote=False)
    leader = network.elect("a")
    network.isolate("c")
    leader.propose(b"x")
    network.settle()
    leader.transfer(C)
    leader.step(VoteRequest(B, A, 2, CLUSTER, 9, 1))
    network.settle()
    assert not leader.is_leader
    assert leader.status().transferee is None


def test_leadership_can_be_transferred_back() -> None:
    network = Network("abc")
    network.elect("a").transfer(B)
    network.settle()
    network["b"].transfer(A)
    network.settle()
    assert network.leaders() == ["a"]
    assert network["a"].term == 3


def test_repeating_a_transfer_does_not_extend_its_timeout() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    leader.propose(b"x")
    network.settle()
    leader.transfer(C)
    network.tick(6)
    leader.transfer(C)
    network.tick(4)
    assert leader.status().transferee is None


def test_a_transfer_is_aborted_if_its_target_is_demoted() -> None:
    network = Network("abc")
    leader = network.elect("a")
    network.isolate("c")
    leader.change_membership(MembershipChange((Step(StepKind.ADD_LEARNER, C),)))
    leader.transfer(C)
    network.settle()
    assert leader.membership.learners == {C}
    assert leader.status().transferee is None
    leader.propose(b"y")


def test_the_cluster_has_a_leader_after_a_transferee_fails_to_win() -> None:
    network = Network("abc")
    network.elect("a")
    network.cut |= {("b", "a"), ("b", "c")}
    network["a"].transfer(B)
    network.settle()
    network.heal()
    network.tick(60)
    assert len(network.leaders()) == 1
