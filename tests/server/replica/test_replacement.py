"""Dead voters are replaced by learners that have caught up, or demoted, and dead learners are removed (SAFETY 26)."""

from __future__ import annotations

import pytest

from tauraft.core.membership import MembershipChange, Step, StepKind
from tauraft.core.messages import Member
from tauraft.server.replica.health.cluster import ELECTIONS_AFTER_RELAPSE
from tauraft.server.replica.maintenance.replacement import (
    DEAD_AFTER_NS,
    Replacement,
    choose_demotions,
    choose_replacement,
)
from tauraft.server.replica.replica import Replica
from tauraft.server.replica.roster import Whereabouts
from tests.server.replica.cluster import TIMING, Cluster

pytestmark = pytest.mark.untimed

A, B, C, D, E = (Member(letter, 1) for letter in "abcde")
DEAD_AFTER = int(DEAD_AFTER_NS / 1e9 / TIMING.heartbeat_s)  # in heartbeats


def with_learners(*learners: Member, voters: str = "abc") -> tuple[Cluster, Replica]:
    cluster = Cluster(voters, "".join(member.peer_id for member in learners)).start()
    for node in cluster.nodes.values():
        node.replica.maintenance.membership._max_voters = len(voters)
    leader = cluster.elect("a")
    cluster.tick(3)
    if learners:
        leader.intake.propose_change(MembershipChange(tuple(Step(StepKind.ADD_LEARNER, one) for one in learners)))
    cluster.tick(20)
    assert leader.raft.membership.learners == frozenset(learners)
    return cluster, leader


def without(cluster: Cluster, *letters: str) -> None:
    cluster.drops = lambda sender, to, frame: sender in letters or to in letters


@pytest.mark.slow
def test_a_learner_replaces_a_dead_voter_which_returns_as_a_learner() -> None:
    cluster, leader = with_learners(D)
    without(cluster, "c")
    cluster.tick(DEAD_AFTER - 30)
    assert leader.raft.membership.voters == {A, B, C}, "it may be back any moment"
    cluster.tick(60)
    membership = leader.raft.membership
    assert (membership.voters, membership.learners, membership.is_joint) == ({A, B, D}, {C}, False)
    without(cluster)
    cluster.tick(30)
    assert leader.roster.is_leader, "who comes back disturbs nobody"
    assert cluster["c"].machine.applied_index == leader.machine.applied_index
    assert cluster["c"].raft.membership.voters == {A, B, D}


@pytest.mark.slow
def test_an_intermittently_reachable_voter_is_not_replaced() -> None:
    cluster, leader = with_learners(D)
    for _ in range(6):
        without(cluster, "c")
        cluster.tick(DEAD_AFTER // 2)
        without(cluster)
        cluster.tick(2)
    assert leader.raft.membership.voters == {A, B, C}


@pytest.mark.slow
def test_a_long_unreachable_learner_is_removed() -> None:
    cluster, leader = with_learners(D, E)
    for node in cluster.nodes.values():
        node.replica.maintenance.membership._forget_after_ns = 2 * DEAD_AFTER_NS
    without(cluster, "d", "c")
    cluster.tick(DEAD_AFTER + 30)
    assert leader.raft.membership.voters == {A, B, E}, "first its vote goes to a learner"
    cluster.tick(DEAD_AFTER - 60)
    assert leader.raft.membership.learners == {C, D}
    cluster.tick(90)
    assert not leader.raft.membership.learners and leader.raft.membership.voters == {A, B, E}


def test_a_pause_of_the_leader_does_not_count_as_an_absence_of_other_members() -> None:
    cluster, leader = with_learners(D)
    for node in cluster.nodes.values():
        node.replica.maintenance.membership._forget_after_ns = 2 * DEAD_AFTER_NS
    upkeep, now_ns = leader.maintenance.membership, cluster.clock.now_ns
    without(cluster, "d")
    cluster.tick(30)
    assert upkeep.change(now_ns + 3 * DEAD_AFTER_NS) is None


@pytest.mark.slow
def test_an_unreachable_learner_does_not_replace_a_dead_voter() -> None:
    cluster, leader = with_learners(D)
    without(cluster, "c", "d")
    cluster.tick(2 * DEAD_AFTER)
    assert leader.raft.membership.voters == {A, B, C}


@pytest.mark.slow
def test_a_learner_that_has_just_returned_replaces_a_voter_only_after_staying_healthy() -> None:
    cluster, leader = with_learners(D)
    without(cluster, "c", "d")
    cluster.tick(2 * DEAD_AFTER)
    without(cluster, "c")
    probation = round(ELECTIONS_AFTER_RELAPSE * TIMING.election_s / TIMING.heartbeat_s)
    cluster.tick(probation // 2)
    assert leader.raft.membership.voters == {A, B, C}
    cluster.tick(probation)
    assert leader.raft.membership.voters == {A, B, D}


@pytest.mark.slow
def test_of_two_dead_voters_the_second_is_replaced_half_a_minute_after_the_first() -> None:
    voters = "abcfg"
    cluster, leader = with_learners(D, E, voters=voters)
    without(cluster, "f", "g")
    cluster.tick(DEAD_AFTER + 30)
    assert len(leader.raft.membership.voters & {Member("f", 1), Member("g", 1)}) == 1
    cluster.tick(DEAD_AFTER - 60)
    assert len(leader.raft.membership.voters & {Member("f", 1), Member("g", 1)}) == 1
    cluster.tick(120)
    assert leader.raft.membership.voters == {A, B, C, D, E}


def test_replacement_prefers_a_learner_that_shares_no_disk_with_a_voter() -> None:
    cluster, leader = with_learners(D, E)
    for letter, disk in (("a", "x"), ("b", "y"), ("c", "z"), ("d", "x"), ("e", "w")):
        cluster[letter].roster.whereabouts = Whereabouts((), letter, f"machine of {disk}", disk)
    cluster.tick(30)
    without(cluster, "c")
    cluster.tick(DEAD_AFTER + 30)
    assert leader.raft.membership.voters == {A, B, E}


@pytest.mark.parametrize(("heard", "is_replaced"), [((B, C), True), ((B,), False)])
def test_without_a_live_majority_nothing_is_changed(heard: tuple[Member, ...], is_replaced: bool) -> None:
    voters = [A, B, C, Member("f", 1), Member("g", 1)]
    dead = [member for member in voters if member not in (A, *heard)]
    found = choose_replacement(voters, dead, [D], lambda member: (member.peer_id, ""))
    assert found == (Replacement(Member("f", 1), D) if is_replaced else None)


def test_two_dead_voters_of_five_are_demoted_and_vote_again_when_they_return() -> None:
    cluster, leader = with_learners(voters="abcde")
    without(cluster, "d", "e")
    cluster.tick(DEAD_AFTER - 30)
    assert len(leader.raft.membership.voters) == 5
    cluster.tick(90)
    assert (leader.raft.membership.voters, leader.raft.membership.learners) == ({A, B, C}, {D, E})
    assert leader.health.failures_tolerated() == 1
    without(cluster)
    cluster.tick(DEAD_AFTER // 2)
    assert leader.raft.membership.voters == {A, B, C, D, E}


@pytest.mark.slow
def test_dead_voters_are_not_demoted_if_they_would_not_be_promoted_again() -> None:
    cluster, leader = with_learners(voters="abcde")
    leader.maintenance.membership._max_voters = 3
    without(cluster, "d", "e")
    cluster.tick(DEAD_AFTER + 60)
    without(cluster)
    cluster.tick(DEAD_AFTER // 2)
    assert leader.raft.membership.voters == {A, B, C, D, E}


@pytest.mark.parametrize(
    ("voters", "working", "dead", "expect", "demoted"),
    [
        (5, 3, 2, None, 2),
        (5, 3, 2, 4, 2),
        (5, 3, 2, 5, 0),
        (5, 2, 2, None, 0),
        (5, 4, 1, None, 0),
        (4, 3, 1, 3, 1),
        (3, 2, 1, None, 0),
        (7, 4, 3, None, 2),
    ],
)
def test_dead_voters_are_demoted_only_to_tolerate_more_failures(
    voters: int, working: int, dead: int, expect: int | None, demoted: int
) -> None:
    assert len(choose_demotions(voters, working, [A, B, C][:dead], expect)) == demoted


@pytest.mark.slow
def test_a_dead_voter_does_not_count_towards_five_voters() -> None:
    cluster, leader = with_learners(D, E)
    without(cluster, *"cde")
    cluster.tick(DEAD_AFTER + 60)
    leader.maintenance.membership._max_voters = 5
    without(cluster, "c")
    cluster.tick(2 * round(ELECTIONS_AFTER_RELAPSE * TIMING.election_s / TIMING.heartbeat_s))
    assert leader.raft.membership.voters == {A, B, D}


def alternate_leaders(cluster: Cluster, ticks: int) -> Replica:
    """Pass leadership between a and b every 3 s, and return the last leader."""
    for _ in range(ticks // 30):
        leader, other = sorted((cluster["a"], cluster["b"]), key=lambda replica: not replica.roster.is_leader)
        leader.raft.transfer(other.roster.me)
        cluster.tick(30)
        assert other.roster.is_leader
    return other


@pytest.mark.slow
def test_dead_members_are_replaced_and_forgotten_on_time_although_the_leader_keeps_changing() -> None:
    cluster, _ = with_learners(D)
    for node in cluster.nodes.values():
        node.replica.maintenance.membership._forget_after_ns = 2 * DEAD_AFTER_NS
    without(cluster, "c")
    assert alternate_leaders(cluster, DEAD_AFTER).raft.membership.voters == {A, B, C}
    assert alternate_leaders(cluster, DEAD_AFTER).raft.membership.learners == {C}
    leader = alternate_leaders(cluster, DEAD_AFTER // 2)
    assert leader.raft.membership.all_members() == {A, B, D}
    assert not leader.machine.system.absences


@pytest.mark.slow
def test_an_absence_that_has_ended_does_not_count_under_the_next_leader() -> None:
    cluster, leader = with_learners(D)
    without(cluster, "c")
    cluster.tick(DEAD_AFTER - 60)
    assert "c" in leader.machine.system.absences
    without(cluster)
    cluster.tick(30)
    without(cluster, "c")
    assert alternate_leaders(cluster, DEAD_AFTER - 60).raft.membership.voters == {A, B, C}
