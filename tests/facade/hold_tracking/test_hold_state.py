"""Tests the table of a hold's states."""

from __future__ import annotations

from itertools import product

import pytest

from tauraft.facade.hold_tracking.hold_state import HoldState, state_of

FACTS = ("was_given_up", "is_forfeited", "has_ended", "has_expired", "must_stop", "may_end")
# Each character stands for one fact: it is true, false, or does not matter. The rows cover all 64 combinations.
TABLE = {
    "000000": HoldState.HELD,
    "000001": HoldState.ENDING,
    "00001.": HoldState.HANDOVER,
    "0001..": HoldState.LOST,
    "001...": HoldState.RELEASED,
    "01....": HoldState.LOST,
    "1.....": HoldState.RELEASED,
}


@pytest.mark.parametrize("row", TABLE)
def test_each_combination_of_facts_has_one_state(row: str) -> None:
    for values in product(*[(False, True) if mark == "." else (mark == "1",) for mark in row]):
        assert state_of(**dict(zip(FACTS, values, strict=True))) is TABLE[row]
