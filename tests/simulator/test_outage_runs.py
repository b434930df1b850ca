"""Plays the chaos runs with long outages and steps of the wall clock. Covers: SAFETY 123, SAFETY 124."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.outages.customers import DATA_HELD_BACK, OVERDUE
from tests.simulator.chaos.outages.runs import play_outages

pytestmark = [pytest.mark.untimed, pytest.mark.timeout(900)]
SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed < 3 else pytest.mark.soak) for seed in range(40)]


@pytest.fixture(autouse=True)
def _without_logs_and_frequent_collections() -> Iterator[None]:
    with quickly():
        yield


@pytest.mark.parametrize("seed", SEEDS)
def test_time_passes_as_programs_expect(seed: int) -> None:
    assert play_outages(seed).acknowledged > 0, "the workload did not work"


@pytest.mark.slow
@pytest.mark.parametrize("event", ["stop", "sleep", "step_forward"])
def test_a_sole_voter_keeps_the_promises_in_each_kind_of_event(event: str) -> None:
    assert play_outages(0, events=[event]).reached["read judged"] > 0


@pytest.mark.slow
def test_one_slow_wall_clock_of_three_does_not_shorten_a_stop() -> None:
    outcome = play_outages(9, events=["stop"])
    assert "is off by -" in outcome.faults[0]


@pytest.mark.slow
def test_a_step_expires_nothing_if_the_next_leader_dies_before_its_first_entry() -> None:
    split, _, death, *_ = play_outages(3, rounds=1).faults
    assert split.endswith("step_while_split")
    assert death.endswith("dies")


@pytest.mark.slow
def test_a_stop_counts_in_full_soon_after_a_step_back_that_the_leader_has_noticed_in_two_parts() -> None:
    broken_clock, _, _, step, _, stop, *_ = play_outages(1094, rounds=2).faults
    assert "is off by" in broken_clock and step.endswith("step_back") and stop.endswith("stop")


@pytest.mark.slow
def test_a_stop_counts_if_the_restarted_members_hear_a_leader_that_dies_before_it_logs_the_stop() -> None:
    _, _, loss, _, death, *_ = play_outages(2013, rounds=1).faults
    assert loss.endswith("lose_quorum") and death.endswith("dies")


@pytest.mark.slow
def test_a_lost_quorum_counts_in_full_if_a_follower_of_the_old_leader_is_elected() -> None:
    assert play_outages(2090, rounds=1).faults[0].endswith("lose_quorum")


@pytest.mark.slow
@pytest.mark.usefixtures("old_levels")
def test_the_run_fails_if_a_sleep_does_not_count_for_data() -> None:
    with pytest.raises(SeedFailed) as failure:
        play_outages(4, events=["sleep"], newest_level=7)
    assert [one for one in (DATA_HELD_BACK, OVERDUE) if one not in str(failure.value)] == []
