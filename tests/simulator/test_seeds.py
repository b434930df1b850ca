"""Runs real nodes under faults that are generated from a seed. A failure reports the seed, which reproduces it exactly.

Covers: SAFETY 1, SAFETY 3, SAFETY 4, SAFETY 5, SAFETY 12, SAFETY 15, SAFETY 24, SAFETY 25, SAFETY 28.
"""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import count, groupby

import pytest

from tauraft.replica.maintenance.periodic import Upkeep
from tests.simulator.chaos.batches import play_all
from tests.simulator.chaos.mechanisms import NAMES
from tests.simulator.chaos.plans import draw_plan
from tests.simulator.chaos.reach import Mechanism, counting, never_reached, table
from tests.simulator.chaos.runs import play

QUICK_SEEDS = range(13)  # a guard of SAFETY 53 needs a seed in which the shadow meets a rewritten row
SEEDS_OF_CI = range(200)


@pytest.mark.middle
@pytest.mark.timeout(400)
def test_invariants_hold_for_the_quick_seeds() -> None:
    # A guard of SAFETY 15 needs a run in which an old leader returns. It comes first, so that the guard ends early.
    winners: list[str] = []
    with counting(
        [Mechanism("won", Upkeep, "begin_leading", lambda call: winners.append(call.arguments[0]._me.peer_id))]
    ):
        play(1, rounds=3, only=("bring_old_leader_back",), hazards=())
    leaders = [leader for leader, _ in groupby(winners)]
    assert len(set(leaders)) < len(leaders), "no leader returned after another had replaced it"
    outcomes = [play(seed) for seed in QUICK_SEEDS]
    assert sum(outcome.acknowledged for outcome in outcomes) > 15 * len(outcomes), "the workload hardly worked"
    assert sum(outcome.counted for outcome in outcomes) > 0


@pytest.mark.middle
@pytest.mark.slow
@pytest.mark.timeout(3_600)  # CI runs this test only on the processor time that other tests leave unused
def test_two_hundred_seeds_keep_the_invariants_and_reach_every_mechanism() -> None:
    counts = []
    for played in play_all(SEEDS_OF_CI, jobs=2):
        assert played.outcome is not None, played.traceback
        counts.append(played.outcome.reached)
    assert not never_reached(NAMES, counts), table(NAMES, counts)


@pytest.mark.middle
@pytest.mark.slow
def test_a_seed_replays_identically_in_a_new_process_with_any_hash_seed() -> None:
    seed = next(
        seed for seed in count() if (plan := draw_plan(seed)).restores and plan.delegates and plan.other_namespaces
    )
    here = play(seed)
    assert here == play(seed)
    for hash_seed in ("1", "2"):
        told = subprocess.run(
            [sys.executable, "-m", "tests.simulator.chaos", str(seed)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert here.trace in told.stdout
