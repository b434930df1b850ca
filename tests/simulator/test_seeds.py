"""Runs real nodes under faults that are generated from a seed. A failure reports the seed, which reproduces it exactly.

Covers: SAFETY 1, SAFETY 3, SAFETY 4, SAFETY 5, SAFETY 12, SAFETY 15, SAFETY 24, SAFETY 25, SAFETY 28.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.simulator.chaos.runs import play

BLOCK = 10
BLOCKS = 20
QUICK_BLOCKS = 1  # `.ci/run` runs the remaining blocks


@pytest.mark.middle
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "block", [pytest.param(one, marks=() if one < QUICK_BLOCKS else pytest.mark.slow) for one in range(BLOCKS)]
)
def test_two_hundred_seeds_of_faults_break_no_promise(block: int) -> None:
    outcomes = [play(seed) for seed in range(block * BLOCK, (block + 1) * BLOCK)]
    assert sum(outcome.acknowledged for outcome in outcomes) > 50 * BLOCK, "the workload hardly worked"
    assert sum(outcome.counted for outcome in outcomes) > 0


@pytest.mark.middle
@pytest.mark.slow
def test_a_seed_is_the_same_run_in_a_fresh_process_whatever_its_hashes() -> None:
    here = play(7)
    assert here == play(7)
    for hash_seed in ("1", "2"):
        told = subprocess.run(
            [sys.executable, "-m", "tests.simulator.chaos", "7"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert here.trace in told.stdout
