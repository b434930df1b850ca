"""Tests a member whose damaged last log record held entries, a replacement of entries, or a vote (SAFETY 23)."""

from __future__ import annotations

import pytest

from tauraft.core import EntryKind, Raft
from tests.server.replica.cluster import Cluster, Node
from tests.simulator.helpers import damage_last_record


@pytest.mark.parametrize("replaced", [1, 20])
def test_entries_that_a_lost_record_had_replaced_are_replaced_again_and_never_committed(replaced: int) -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    cluster.tick(3)
    cluster.drops = lambda sender, to, frame: "a" in (sender, to)
    index, old_term = cluster["a"].raft.propose([b""] * replaced, EntryKind.NOOP)
    cluster["c"].raft.forget_leader()
    leader = cluster.elect("b").raft
    cluster.tick(3)
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(2)
    node = cluster.nodes["a"]
    assert leader.acknowledged()[node.me] >= index

    node.crash()
    damage_last_record(node.files)
    member = node.start().raft
    assert member.log.term(index) == old_term and not member.may_vote
    for _ in range(10):
        cluster.tick()
        assert member.commit < index or member.log.term(index) == leader.term, "it committed a replaced entry"
    assert member.commit == leader.commit and member.may_vote, "the leader did not resend the lost entries"


def restart_with_damage(node: Node) -> Raft:
    node.crash()
    damage_last_record(node.files)
    return node.start().raft


def led_by_a(voters: str) -> Cluster:
    cluster = Cluster(voters).start()
    cluster.elect("a")
    cluster.tick(3)
    return cluster


def with_a_lost_vote() -> Cluster:
    """Let c elect b and lose the record of that vote. Then c reaches only a, which has not noticed the election."""
    cluster = led_by_a("abc")
    cluster.drops = lambda sender, to, frame: "a" in (sender, to) or cluster["b"].roster.is_leader
    cluster["c"].raft.forget_leader()
    cluster.elect("b")
    assert restart_with_damage(cluster.nodes["c"]).term == cluster["a"].raft.term < cluster["b"].raft.term
    cluster.drops = lambda sender, to, frame: "b" in (sender, to)
    return cluster


def test_a_member_that_has_lost_its_vote_commits_nothing_with_the_deposed_leader() -> None:
    cluster = with_a_lost_vote()
    index, term = cluster["a"].raft.propose(b"", EntryKind.NOOP)
    cluster.tick(3)
    assert cluster["a"].raft.commit < index
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(5)
    member = cluster["c"].raft
    assert member.may_vote and member.commit >= index and member.log.term(index) > term


def test_a_member_that_has_lost_its_vote_confirms_no_read_of_the_deposed_leader() -> None:
    cluster, answers = with_a_lost_vote(), list[int | None]()
    cluster["a"].intake.read_index(answers.append)
    cluster.tick(3)
    assert answers == [] and not cluster["c"].raft.may_vote


def test_a_leader_steps_down_if_its_majority_depends_on_a_damaged_member() -> None:
    cluster = led_by_a("abc")
    cluster.drops = lambda sender, to, frame: "b" in (sender, to)
    member = restart_with_damage(cluster.nodes["c"])
    cluster.tick(30)
    assert not cluster["a"].roster.is_leader and not member.may_vote
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(30)
    assert member.may_vote


@pytest.mark.parametrize(("voters", "damaged"), [("ab", "b"), ("abc", "c"), ("abcde", "de")])
def test_damaged_followers_recover_without_an_election(voters: str, damaged: str) -> None:
    cluster = led_by_a(voters)
    term = cluster["a"].raft.term
    members = [restart_with_damage(cluster.nodes[letter]) for letter in damaged]
    cluster.tick(5)
    assert all(member.may_vote and member.term == term for member in members)


def test_a_damaged_member_recovers_if_it_restarts_while_the_leader_distrusts_it() -> None:
    cluster = led_by_a("abc")
    leader, node = cluster["a"].raft, cluster.nodes["c"]
    restart_with_damage(node)
    # The replies to these heartbeats do not report the loss.
    cluster["a"].output._outbox.send_now(leader.signs_of_life())
    cluster.pump()
    leader.propose(b"", EntryKind.NOOP)
    leader.send_withheld()
    cluster.pump()
    assert leader.status().progress[node.me].is_distrusted
    node.crash()
    member = node.start().raft
    cluster.tick(5)
    assert member.may_vote
