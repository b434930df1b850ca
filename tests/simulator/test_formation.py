"""Tests the formation driver on the in-memory network. The seed chooses start times, crashes and cut links.

Covers: SAFETY 10, SAFETY 11.
"""

from __future__ import annotations

import pytest
import trio

from tauraft.formation.genesis import Genesis, Voter
from tests.simulator.chaos.checkers.one_cluster import OneCluster, TwoClusters
from tests.simulator.forming import NAMESPACE, Forming, expected, play, windows


@pytest.mark.middle
@pytest.mark.parametrize("count", [1, 2, 3, 5, 20])
@pytest.mark.parametrize("seed", range(4))
def test_nodes_with_different_discovery_windows_form_one_cluster(seed: int, count: int) -> None:
    async def story(forming: Forming) -> None:
        gap_s = forming.random.choice((0.0, 0.0, 0.2, 1.0))
        for name in forming.names:
            forming.start(name, windows(forming), forming.random.uniform(0, gap_s))
        await forming.all_are_members()

    play(seed, count, story)


def test_two_founders_that_hold_each_other_to_be_late_do_not_wait_for_ever() -> None:
    """In this seed, two nodes with different bootstrap timeouts each choose themselves as the founder.

    The remaining nodes have promised to follow one of the two, so the other would wait for their promises forever.
    """
    test_nodes_with_different_discovery_windows_form_one_cluster(137, 9)


@pytest.mark.middle
@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("seed", range(15))
def test_with_expect_no_kill_and_no_cut_makes_a_second_cluster(seed: int, count: int) -> None:
    play(seed, count, expected)


@pytest.mark.parametrize("seed", range(5))
def test_an_author_that_dies_with_its_genesis_begins_no_second_cluster_when_expected(seed: int) -> None:
    """A chosen genesis is final. The other nodes form that cluster, and its author rejoins it after a restart."""

    async def story(forming: Forming) -> None:
        for name in forming.names:
            # The node with the lowest peer id proposes the genesis.
            forming.start(name, windows(forming, 3), dies_with_genesis=name == forming.names[0])
        while forming.disks[forming.names[0]].genesis is None:
            await trio.sleep(0.01)
        await trio.sleep(10)
        forming.start(forming.names[0], windows(forming, 3))
        await forming.all_are_members()

    play(seed, 3, story)


def test_the_checker_sees_two_clusters() -> None:
    one = OneCluster()
    first = Genesis(bytes(16), NAMESPACE, (Voter("a", 1),), "a")
    one.took_up("a", first)
    one.took_up("b", first)
    with pytest.raises(TwoClusters):
        one.took_up("c", Genesis(b"x" * 16, NAMESPACE, (Voter("c", 1),), "c"))
