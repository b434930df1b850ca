"""Deploys random edits of a plugin during faults. ``chaos/editing`` describes the runs and their checks.

Covers: SAFETY 113, SAFETY 114.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest

from tauraft.server.state_machine import levels
from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.editing.releases import EDITS, draw_releases
from tests.simulator.chaos.editing.runs import play_edits
from tests.tiers import seeds

pytestmark = pytest.mark.untimed


@pytest.fixture(autouse=True)
def _without_logs_and_frequent_collections() -> Iterator[None]:
    with quickly():
        yield


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, before_soak=1))
def test_random_deployments_change_nothing_that_was_acknowledged(seed: int) -> None:
    outcome = play_edits(seed)
    assert outcome.acknowledged > 30, "the workload hardly worked"
    assert outcome.reached["lookup checked"]


@pytest.mark.slow
@pytest.mark.usefixtures("old_levels")
def test_the_run_fails_if_every_member_runs_the_handlers() -> None:
    with pytest.raises(SeedFailed, match=r"Changed\(|has stopped serving|has suspended the plugin|Diverged"):
        play_edits(0, edits=["handler"], newest_level=levels.LOGS_EFFECTS - 1)


def test_each_run_has_every_kind_of_edit() -> None:
    assert {edit for release in draw_releases(Random(0), 3) for edit in release.edits} == set(EDITS)
