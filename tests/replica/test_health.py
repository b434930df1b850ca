"""A member's health follows from its progress, and every replica gives a true answer or says that it has none."""

from __future__ import annotations

from tauraft.core import Member
from tests.replica.cluster import Cluster

A, B, C, D = (Member(letter, 1) for letter in "abcd")


def started(founders: str = "abc", others: str = "") -> Cluster:
    cluster = Cluster(founders, others).start()
    cluster.elect("a")
    cluster.tick(5)
    return cluster


def states(cluster: Cluster, letter: str) -> dict[str, str]:
    return {member.peer_id: found.state.value for member, found in cluster[letter].health.members().items()}


def test_every_member_of_a_working_cluster_knows_that_all_are_healthy() -> None:
    cluster = started()
    for letter in "abc":
        assert states(cluster, letter) == dict.fromkeys("abc", "healthy")
        assert cluster[letter].health.failures_tolerated() == 1
