"""Puts an application with a large state and many workers through faults. See ``tests/simulator/populated``."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.simulator.chaos.batches import quickly
from tests.simulator.populated.events import EVENTS
from tests.simulator.populated.processes import Sizes
from tests.simulator.populated.runs import events_of, play

SEEDS = range(len(EVENTS))  # each begins with another event
SMALL = Sizes(scale=0.1)  # it still has more schedules and timers than one entry fires

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(autouse=True)
def _without_logs_and_frequent_collections() -> Iterator[None]:
    with quickly():
        yield


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize("event", ["workers_killed", "clocks_stepped", "timer_backlog"])
def test_a_small_application_gets_what_the_manual_promises(event: str) -> None:
    play(0, [event], SMALL)


@pytest.mark.soak
@pytest.mark.untimed
@pytest.mark.parametrize("seed", SEEDS)
def test_the_whole_application_gets_what_the_manual_promises(seed: int) -> None:
    play(seed, events_of(seed), Sizes())
