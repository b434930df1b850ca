"""Plays the chaos runs that compare each member's ``history`` and ``as_of`` with a record of every change."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.past.runs import play_history

pytestmark = [pytest.mark.untimed, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def _without_logs_and_frequent_collections() -> Iterator[None]:
    with quickly():
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "seed", "mechanism"),
    [
        ("absence", 0, "snapshot installed from the leader"),
        ("full-disk", 0, "history write refused"),
        ("lost-range", 9, "horizon moved by a lost range"),
        ("rolling-replacement", 0, "graceful replacement"),
    ],
)
def test_every_member_knows_the_past_again_after_one_event(event: str, seed: int, mechanism: str) -> None:
    assert play_history(seed, history_events=[event], rounds=1).reached[mechanism] > 0


@pytest.mark.slow
def test_answers_are_exact_or_refused_while_retention_moves_the_horizon() -> None:
    assert play_history(4, rounds=1).reached["horizon moved by retention"] > 0


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(20))
def test_answers_about_the_past_are_exact_or_refused(seed: int) -> None:
    assert play_history(seed, rounds=1).reached["history answered during faults"] > 0, "the readers did not work"
