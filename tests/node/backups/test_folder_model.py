"""Explores all interleavings of the model of the backup folder. Covers: SAFETY 84, 85."""

import pytest

from tests.node.backups.folder_model import explore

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
