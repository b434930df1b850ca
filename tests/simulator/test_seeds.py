"""Runs real nodes under faults that are generated from a seed. A failure reports the seed, which reproduces it exactly.

The forced plans, whose faults are scripted, must reach every mechanism. The drawn seeds need not reach any particular one.

Covers: SAFETY 1, SAFETY 3, SAFETY 4, SAFETY 5, SAFETY 12, SAFETY 15, SAFETY 24, SAFETY 25, SAFETY 28, SAFETY 99.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import count, groupby

import pytest

from tauraft.server.replica.maintenance.periodic import Upkeep
from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.forced import script
from tests.simulator.chaos.forced.catalog import FORCED_PLANS
from tests.simulator.chaos.mechanisms import BOUNDARIES, NAMES
from tests.simulator.chaos.plans import draw_plan
from tests.simulator.chaos.reach import Mechanism, counting, never_reached
from tests.simulator.chaos.runs import play

SLOW = (pytest.mark.slow, pytest.mark.untimed)
SOAK = (pytest.mark.soak, pytest.mark.untimed)
QUICK_SEED = 45
BUSY_SEEDS = (2, 4, 7, 10)  # each of these gets about 200 operations acknowledged
# The test of replays plays this seed with all the checkers, so ``SEEDS`` leaves it out.
REPLAYED_SEED = next(
    seed for seed in count() if (plan := draw_plan(seed)).restores and plan.delegates and plan.other_namespaces
)
SEEDS = [
    pytest.param(seed, marks=() if seed == QUICK_SEED else SLOW if seed == BUSY_SEEDS[0] else SOAK)
    for seed in range(55)
    if seed != REPLAYED_SEED
]

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(autouse=True)
def _without_logs_and_frequent_collections() -> Iterator[None]:
    with quickly():
        yield


@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold_for_each_seed(seed: int) -> None:
    outcome = play(seed)
    assert outcome.acknowledged > 0, "the workload did not work"
    if seed == QUICK_SEED:
        assert never_reached(BOUNDARIES, [outcome.reached]) == []
    if seed in BUSY_SEEDS:
        assert outcome.acknowledged > 50, "the workload hardly worked"
        assert outcome.counted > 0


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=SOAK), pytest.param(2, marks=SOAK)])
@pytest.mark.parametrize("name", FORCED_PLANS)
def test_each_forced_plan_reaches_its_mechanisms(name: str, seed: int) -> None:
    outcome = play(seed, plan_name=name)
    missing = never_reached(FORCED_PLANS[name].forces, [outcome.reached])
    assert not missing, f"the same run: python -m tests.simulator.chaos {seed} --plan {name}"
    assert outcome.acknowledged > 0, "the workload did not work"


def test_each_mechanism_has_a_plan_that_forces_it() -> None:
    assert {name for plan in FORCED_PLANS.values() for name in plan.forces} == set(NAMES)


def test_a_step_fails_if_its_mechanism_was_reached_only_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    @script.forces("election won")
    async def do_nothing(stage: script.Stage) -> None:
        pass

    monkeypatch.setitem(FORCED_PLANS, "queues", replace(FORCED_PLANS["queues"], steps=(do_nothing,)))
    monkeypatch.setattr(script, "REACH_TIMEOUT_S", 0.1)
    with pytest.raises(SeedFailed, match=r"do_nothing did not reach .*election won.*\n.*chaos 7 --plan queues$"):
        play(7, plan_name="queues")


@pytest.mark.slow
@pytest.mark.untimed
def test_the_nemesis_brings_a_replaced_leader_back() -> None:
    winners: list[str] = []
    with counting(
        [Mechanism("won", Upkeep, "begin_leading", lambda call: winners.append(call.arguments[0]._me.peer_id))]
    ):
        play(1, rounds=3, only=("bring_old_leader_back",), hazards=())
    leaders = [leader for leader, _ in groupby(winners)]
    assert len(set(leaders)) < len(leaders), "no leader returned after another had replaced it"


@pytest.mark.slow
@pytest.mark.untimed
def test_a_seed_replays_identically_in_a_new_process_with_any_hash_seed() -> None:
    here = play(REPLAYED_SEED)
    assert here == play(REPLAYED_SEED)
    for hash_seed in ("1", "2"):
        told = subprocess.run(
            [sys.executable, "-m", "tests.simulator.chaos", str(REPLAYED_SEED)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert here.trace in told.stdout
