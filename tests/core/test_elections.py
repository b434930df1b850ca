"""Tests pre-vote, check-quorum, learners and forgetting the leader, which prevent disruptive elections.

See the Raft thesis, sections 4.2.3, 6.2 and 9.6.
"""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    Role,
    SnapshotMeta,
    VoteReply,
    VoteRequest,
)
from tauraft.core.raft import UNANIMOUS_TICKS
from tests.core.network import CLUSTER, Disk, Network, Replica, member, members, voters

A, B, C = members("abc")


def test_a_partitioned_member_keeps_its_term_and_rejoins_without_an_election() -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("c")
    network.tick(100)
    assert network["c"].term == 1
    network.heal()
    network.tick(20)
    assert network.leaders() == ["a"]
    assert network["a"].term == 1


def test_without_pre_vote_a_returning_member_forces_one_election() -> None:
    network = Network("abc", pre_vote=False)
    network.elect("a")
    network.isolate("c")
    network.tick(60)
    grown = network["c"].term
    assert grown > 1
    network.heal()
    network.tick(60)
    assert len(network.leaders()) == 1
    assert network[network.leaders()[0]].term >= grown


def test_a_leader_that_hears_from_no_majority_steps_down() -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("a")
    network.tick(20, "a")
    assert network["a"].role is not Role.LEADER


def test_a_leader_that_hears_from_a_majority_stays() -> None:
    network = Network("abcde")
    network.elect("a")
    network.isolate("d")
    network.isolate("e")
    network.tick(50)
    assert network.leaders() == ["a"]


def test_a_removed_member_does_not_disturb_the_others() -> None:
    network = Network("abc", pre_vote=False)
    network.elect("a")
    network.tick(1)
    stranger = member("z")
    network["b"].step(VoteRequest(stranger, B, 99, CLUSTER, 999, 98))
    network["a"].step(VoteRequest(stranger, A, 99, CLUSTER, 999, 98))
    network["a"].step(AppendReply(stranger, A, 99, CLUSTER, False, 0))
    network["a"].step(VoteReply(stranger, A, 99, CLUSTER, False))
    network.settle()
    assert network.leaders() == ["a"]
    assert network["b"].term == 1


def test_a_learner_never_campaigns() -> None:
    network = Network("a", learners="b")
    network.tick(100, "b")
    network["b"].campaign()
    assert network["b"].role is Role.FOLLOWER


def test_a_learner_grants_a_vote_request() -> None:
    network = Network("ac", learners="b")
    network["b"].step(VoteRequest(C, B, 1, CLUSTER, 0, 0))
    (reply,) = network.replicas["b"].turn()
    assert isinstance(reply, VoteReply)
    assert reply.granted


def test_no_campaign_with_a_committed_membership_change_not_yet_applied() -> None:
    disk = Disk(voters("abc"))
    one = Replica(A, disk)
    change = Entry(1, 1, EntryKind.CONFIG, b"")
    one.raft.step(Append(B, A, 1, CLUSTER, 0, 0, (change,), 1))
    ready = one.raft.ready()
    disk.write(ready)
    one.raft.persisted(ready.number)
    one.raft.ready()
    one.tick(40)
    assert one.raft.role is Role.FOLLOWER
    one.raft.applied(1)
    one.tick(40)
    role = one.raft.status().role
    assert role is Role.PRE_CANDIDATE


def test_losing_the_leaders_connection_elects_a_new_one_only_if_a_majority_lost_it() -> None:
    network = Network("abc")
    network.elect("a")
    network["b"].leader_connection_lost()
    network.settle()
    assert network.leaders() == ["a"], "c still hears it"
    network.isolate("a")
    network["b"].leader_connection_lost()
    network["c"].leader_connection_lost()
    network.settle()
    assert len(network.leaders()) == 2, "a has not noticed yet"
    assert network["b"].term == network["c"].term == 2


@pytest.mark.parametrize("first", ["b", "c"])
def test_the_longer_log_wins_at_once_whichever_follower_loses_the_leader_first(first: str) -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("c")
    network["a"].propose(b"only b has it")
    network.settle()
    network.heal()
    network.isolate("a")
    second = "c" if first == "b" else "b"
    network[first].leader_connection_lost()
    network.settle()
    assert network.leaders() == ["a"], "the other one still counts on the leader"
    network[second].leader_connection_lost()
    network.settle()
    assert sorted(network.leaders()) == ["a", "b"]


def test_forget_leader_allows_a_pre_vote_until_the_next_heartbeat() -> None:
    network = Network("abc")
    network.elect("a")
    network["b"].forget_leader()
    network["b"].step(VoteRequest(C, B, 2, CLUSTER, 1, 1, True))
    (reply,) = network.replicas["b"].turn()
    assert isinstance(reply, VoteReply)
    assert reply.granted
    network.tick(1)
    assert network["b"].leader == A


def test_a_member_with_a_higher_term_forces_a_new_election() -> None:
    network = Network("abc")
    network.elect("a")
    network["c"].become_follower(5, None)
    network["c"].step(Heartbeat(A, C, 1, CLUSTER, 0))
    network.settle()
    network.tick(60)
    assert len(network.leaders()) == 1
    assert network[network.leaders()[0]].term > 5


def test_an_incarnation_that_may_not_vote_neither_votes_nor_campaigns() -> None:
    one = Replica(A, Disk(voters("abc")))
    one.raft.may_vote = False
    one.tick(40)
    one.raft.step(VoteRequest(B, A, 1, CLUSTER, 9, 9))
    assert one.turn() == []
    assert one.raft.role is Role.FOLLOWER
    assert one.raft.term == 0


def test_a_stale_pre_vote_rejection_does_not_cancel_a_later_grant() -> None:
    one = Replica(A, Disk(voters("abc")))
    one.raft.campaign()
    one.raft.step(VoteReply(B, A, 0, CLUSTER, False, True))  # sent when b still had a leader
    assert one.raft.role is Role.PRE_CANDIDATE
    one.raft.step(VoteReply(B, A, 1, CLUSTER, True, True))
    assert one.raft.role is Role.CANDIDATE


def test_simultaneous_campaigns_elect_one_leader_without_a_split_vote() -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("a")
    network["b"].forget_leader()
    network["c"].forget_leader()
    network["b"].campaign()
    network["c"].campaign()
    network.settle()
    assert [name for name in network.leaders() if name != "a"] == ["b"]


# Dueling candidates, and clusters that change over to pre-vote.


def test_of_two_dueling_candidates_the_one_with_the_shorter_log_loses() -> None:
    network = Network("abc", pre_vote=False, check_quorum=False)
    network.cut |= {("a", "c"), ("c", "a")}
    network["a"].campaign()
    network["c"].campaign()
    network.settle()
    assert network["a"].role is Role.LEADER
    assert network["c"].role is Role.CANDIDATE, "b has voted, and a is out of reach"
    network.heal()
    # c campaigns in a newer term with the shortest log. a steps down, but nobody votes for c.
    network["c"].campaign()
    network.settle()
    assert [network[name].role for name in "abc"] == [Role.FOLLOWER] * 3
    assert {network[name].term for name in "abc"} == {2}
    network.elect("a")
    assert network["c"].leader == A


def test_a_pre_candidate_with_a_shorter_log_does_not_raise_the_term() -> None:
    network = Network("abc", check_quorum=False)
    network.cut |= {("a", "c"), ("c", "a")}
    network["a"].campaign()
    network.settle()
    network["c"].campaign()
    network.settle()
    assert network["c"].role is Role.FOLLOWER, "refused by b"
    network.heal()
    network["c"].campaign()
    network.settle()
    assert network.leaders() == ["a"]
    assert {network[name].term for name in "abc"} == {1}


def mixed() -> Network:
    """Return a cluster in which c runs without pre-vote, and has raised its term while partitioned."""
    network = Network("abc")
    replica = network.replicas["c"]
    replica.options = {**replica.options, "pre_vote": False}
    replica.crash()
    network.elect("a")
    network.isolate("c")
    network["a"].propose(b"x")
    network.settle()
    network.tick(60)
    assert network["c"].role is Role.CANDIDATE
    assert network["c"].term > 2
    return network


def test_a_cluster_with_mixed_pre_vote_converges_despite_a_stale_high_term_member() -> None:
    network = mixed()
    network.heal()
    network.tick(60)
    assert len(network.leaders()) == 1
    assert len({network[name].term for name in "abc"}) == 1
    assert network["c"].log.last_index == network["a"].log.last_index


def test_a_member_with_a_higher_term_rejoins_after_a_restart_with_pre_vote() -> None:
    network = mixed()
    replica = network.replicas["c"]
    replica.options = {**replica.options, "pre_vote": True}
    replica.crash()
    network.heal()
    network.tick(60)
    assert len(network.leaders()) == 1
    assert len({network[name].term for name in "abc"}) == 1


# Disk writes that finish after their term has ended.


def test_a_self_vote_persisted_after_its_term_has_passed_is_not_counted() -> None:
    one = Replica(A, Disk(voters("abc")), pre_vote=False)
    one.is_writing_at_once = False
    one.raft.campaign()
    one.turn()
    one.raft.campaign()
    one.turn()
    assert one.raft.term == 2
    one.raft.step(VoteReply(B, A, 2, CLUSTER, True))
    one.finish_write()
    assert one.raft.role is Role.CANDIDATE, "what is written is the vote in term 1"
    one.finish_write()
    role = one.raft.status().role
    assert role is Role.LEADER


def test_entries_that_reach_the_disk_after_the_leader_was_deposed_commit_nothing() -> None:
    network = Network("abc", check_quorum=False)
    network.elect("a")
    one = network.replicas["a"]
    one.is_writing_at_once = False
    one.raft.propose(b"x")
    one.turn()
    one.raft.become_follower(2, None)
    one.turn()
    while one.unwritten:
        one.finish_write()
    assert one.raft.log.stable == 2
    assert one.raft.commit == 1


# Which members can disrupt a leader.


def test_a_follower_with_a_higher_term_deposes_the_leader_and_then_catches_up() -> None:
    network = Network("abc", pre_vote=False)
    network.elect("a")
    network["c"].become_follower(4, None)
    network.settle()
    network["a"].propose(b"x")
    network.settle()
    # c rejects a's append because its term is older. a learns of the newer term and steps down.
    assert network["a"].role is Role.FOLLOWER
    assert network["a"].term == 4
    network.tick(60)
    assert len(network.leaders()) == 1
    assert network["c"].log.last_index == network["a"].log.last_index


def test_a_snapshot_that_omits_its_receiver_is_installed_and_starts_no_campaign() -> None:
    """The snapshot may predate the receiver's addition to the cluster, which is then in the log after it."""
    one = Replica(member("d"), Disk(voters("abc")))
    meta = SnapshotMeta(5, 1, voters("abc"))
    one.raft.step(InstallSnapshot(A, member("d"), 1, CLUSTER, meta))
    one.turn()
    assert one.raft.commit == 5
    one.tick(60)
    assert one.raft.role is Role.FOLLOWER


def test_campaign_at_start_wins_at_once_if_unanimous_and_later_with_a_majority() -> None:
    network = Network("abc")
    network["a"].campaign_at_start()
    network.settle()
    assert network.leaders() == ["a"]
    network = Network("abc")
    network.isolate("c")
    network["a"].campaign_at_start()
    network.settle()
    assert network.leaders() == []
    network.tick(UNANIMOUS_TICKS)
    assert network.leaders() == ["a"]


def test_a_restarted_majority_does_not_depose_a_live_leader() -> None:
    network = Network("abc")
    network.elect("a")
    term = network["a"].term
    for name in "bc":
        network.replicas[name].crash()
        network[name].campaign_at_start()
    network.settle()
    network.tick(50)
    assert network.leaders() == ["a"]
    assert {network[name].term for name in "abc"} == {term}


def test_peer_at_work_prevents_elections_while_a_large_message_is_in_flight() -> None:
    """On a slow connection, the message takes longer than an election timeout, and heartbeats queue up behind it."""
    network = Network("abc")
    network.elect("a")
    network.drops = lambda message: isinstance(message, Append | Heartbeat)
    for _ in range(50):
        network.tick()
        for follower in "bc":
            network[follower].peer_at_work("a")
            network["a"].peer_at_work(follower)
    assert network.leaders() == ["a"] and network["a"].term == 1
    assert network["b"].leader == A
    network.tick(30)
    assert network["a"].leader is None, "it stands still: it counts as lost"


def test_peer_at_work_from_other_peers_does_not_keep_a_leader_in_office() -> None:
    network = Network("abc")
    network.elect("a")
    network.isolate("a")
    for _ in range(50):
        network.tick()
        network["b"].peer_at_work("c")
        network["c"].peer_at_work("b")
        network["a"].peer_at_work("somebody")
    assert network["a"].leader is None
    assert network["b"].leader in (B, C)


def test_a_vote_in_a_term_that_is_already_stored_survives_a_restart() -> None:
    voter = Replica(A, Disk(voters("abc"), [1]))

    def grants(candidate, last_index):
        voter.raft.step(VoteRequest(candidate, A, 2, CLUSTER, last_index, last_index))
        (reply,) = voter.turn()
        return reply.granted

    assert not grants(B, last_index=0)  # the voter learns of the term from a candidate whose log is too short
    assert grants(C, last_index=1)
    voter.crash()
    assert not grants(B, last_index=1), "a vote must be on disk before it is sent"
