"""Plays the chaos runs with scripts that start and exit. Covers: SAFETY 20, SAFETY 133, SAFETY 134, SAFETY 135."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.scripts.runs import play_scripts
from tests.tiers import seeds

pytestmark = [pytest.mark.untimed, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _without_logs_and_frequent_collections() -> Iterator[None]:
    with quickly():
        yield


@pytest.mark.parametrize("seed", seeds(60, before_soak=2))
def test_nothing_ends_early_for_scripts(seed: int) -> None:
    assert play_scripts(seed).acknowledged > 0, "the workload did not work"
