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
def test_who_dissolves(own: Side, other: Side, outcome: Outcome) -> None:
    assert meet(own, other) is outcome


def test_two_never_dissolve_into_each_other_even_if_each_knows_an_earlier_state_of_the_other() -> None:
    """Each cluster knows its own current state, because it checks again for writes just before it dissolves."""
    for low_is, low_was, high_is, high_was in product((False, True), repeat=4):
        if low_is > low_was or high_is > high_was:
            continue  # a cluster with data cannot become pristine again
        low = meet(Side(LOW, low_is), Side(HIGH, high_was))
        high = meet(Side(HIGH, high_is), Side(LOW, low_was))
        assert not (low is high is Outcome.DISSOLVE)
