"""Explores all interleavings of the model of the backup folder. Covers: SAFETY 84, 85, 86."""

import math

import pytest

from tests.node.backups import ownership_model
from tests.node.backups.folder_model import explore
from tests.node.backups.ownership_model import PARTS, PARTS_FOR_MISHAPS, PARTS_OF_0_6_0

pytestmark = [pytest.mark.slow, pytest.mark.untimed]


@pytest.mark.parametrize(("nodes", "generations"), [(2, 3), pytest.param(3, 2, marks=pytest.mark.soak)])
@pytest.mark.timeout(2_400)  # three nodes take five minutes of processor time, and get only idle cores
def test_the_rule_has_no_violation(nodes: int, generations: int) -> None:
    assert explore(nodes, generations)[1] == []


@pytest.mark.parametrize(
    "part",
    [
        "check at start",
        "sign at start",
        "check at each sign",
        "bid",
        "second look",
        "read back",
        "predecessor",
        "proof to give up",
        "proof to claim",
    ],
)
def test_each_part_of_the_rule_is_needed(part: str) -> None:
    assert explore(2, 2, without=part)[1]


@pytest.mark.parametrize(
    ("clusters", "steps", "has_mishap"),
    [
        (2, math.inf, False),
        pytest.param(2, math.inf, True, marks=pytest.mark.soak),
        # Three clusters have too many states for a complete search. Each further step more than doubles their number.
        pytest.param(3, 8, True, marks=pytest.mark.soak),
    ],
)
@pytest.mark.timeout(2_400)
def test_no_action_of_an_operator_leads_to_a_violation(clusters: int, steps: float, has_mishap: bool) -> None:
    assert ownership_model.explore(clusters, steps=steps, has_mishap=has_mishap)[1] == []


@pytest.mark.parametrize(
    "part", [pytest.param(part, marks=[pytest.mark.soak] if part in PARTS_FOR_MISHAPS else []) for part in PARTS]
)
def test_each_part_of_the_rules_for_operators_is_needed(part: str) -> None:
    assert ownership_model.explore(2, [part], PARTS[part], has_mishap=part in PARTS_FOR_MISHAPS)[1]


@pytest.mark.parametrize(
    "part",
    [
        "wait for the end",
        "serve only with the claim",
        "claim after an inspection",
        "record the URL",
        "heed a leader",
        "write only with a key",
        "keep what is lacking",
    ],
)
def test_the_model_finds_the_faults_of_0_6_0(part: str) -> None:
    clusters = 3 if part == "serve only with the claim" else 2
    assert ownership_model.explore(clusters, PARTS.keys() - PARTS_OF_0_6_0, PARTS[part], has_mishap=False)[1]
