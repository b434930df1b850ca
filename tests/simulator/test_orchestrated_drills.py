"""Drills and moves of the backup folder break no guarantee of a cluster under faults. Covers: SAFETY 84, 85."""

from __future__ import annotations

from random import Random

import pytest

from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.orchestrator import DRILLS_AND_MOVES, STEPS
from tests.simulator.chaos.runs import play

pytestmark = [pytest.mark.soak, pytest.mark.untimed, pytest.mark.timeout(900)]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("step", DRILLS_AND_MOVES)
def test_the_guarantees_hold_through_each_drill_or_move_and_a_later_restore(step: str, seed: int) -> None:
    steps = (step, Random(f"{step} {seed}").choice((*STEPS, *DRILLS_AND_MOVES)), "stop_all")
    with quickly():
        outcome = play(seed, rounds=len(steps), only=steps, hazards=())
    assert set(steps) <= {line.split()[1] for line in outcome.faults}
    assert outcome.acknowledged and outcome.holds, "the workload did not work"
