from __future__ import annotations

from itertools import product

import pytest

from tauraft.formation.rivals import Outcome, Side, meet

LOW, HIGH = b"a" * 16, b"b" * 16


@pytest.mark.parametrize(
    ("own", "other", "outcome"),
    [
        (Side(LOW, False), Side(HIGH, False), Outcome.SPLIT),
        (Side(LOW, True), Side(HIGH, False), Outcome.DISSOLVE),
        (Side(HIGH, False), Side(LOW, True), Outcome.STAY),
        (Side(HIGH, True), Side(LOW, True), Outcome.DISSOLVE),
        (Side(LOW, True), Side(HIGH, True), Outcome.STAY),
    ],
)
def test_meet_dissolves_an_empty_cluster_and_breaks_ties_by_the_lower_id(
    own: Side, other: Side, outcome: Outcome
) -> None:
    assert meet(own, other) is outcome


def test_two_clusters_never_both_dissolve_even_with_stale_views_of_each_other() -> None:
    """Each cluster knows its own current state, because it checks again for writes just before it dissolves."""
    for low_is, low_was, high_is, high_was in product((False, True), repeat=4):
        if low_is > low_was or high_is > high_was:
            continue  # a cluster with data cannot become pristine again
        low = meet(Side(LOW, low_is), Side(HIGH, high_was))
        high = meet(Side(HIGH, high_is), Side(LOW, low_was))
        assert not (low is high is Outcome.DISSOLVE)
