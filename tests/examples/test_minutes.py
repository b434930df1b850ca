"""Runs a short version of `python -m tests.examples.minutes` for each server, and tests its `judge_...` functions."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.examples.minutes import PLACES, Answer, judge_answers, judge_orders, judge_parcels, judge_runs, play
from tests.examples.uwsgi_support import why_not


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.uwsgi] if name == "uwsgi" else []) for name in PLACES]
)
def test_a_server_that_is_reloaded_and_whose_workers_are_killed_does_each_job_once(name: str, tmp_path: Path) -> None:
    if name == "uwsgi" and why_not():
        pytest.skip(why_not())
    faults, figures = play(name, tmp_path, seconds=1, seed=1)
    assert not faults, (faults, figures)
    shutil.rmtree(tmp_path)


def test_the_checker_finds_a_request_that_hangs_or_is_refused_without_a_reason() -> None:
    answers = [Answer("well", 0, 1, 7), Answer("hangs", 0, 50, 8), Answer("refused", 100, 101, None, "503")]
    assert [fault.split()[1] for fault in judge_answers(answers, [], start_s=4)] == ["hangs", "refused"]
    assert judge_answers(answers, [40.0, 99.0], start_s=4) == []


@pytest.mark.parametrize(
    ("orders", "answered", "faults"),
    [
        ([(5, 1), (7, 2), (9, 3)], {5, 7, 9}, 0),
        ([(5, 1), (7, 1), (9, 2)], {7, 9}, 0),  # the first request was killed before it stored its count
        ([(5, 1), (7, 1), (9, 2)], {5, 7, 9}, 1),  # the first request was answered, so its count must not repeat
        ([(5, 1), (7, 3)], {5, 7}, 1),
        ([(7, 1), (5, 2)], {5, 7}, 1),
        ([(5, 1)], {5, 7}, 1),
    ],
)
def test_the_checker_finds_a_counter_that_skips_or_goes_back(
    orders: list[tuple[int, int]], answered: set[int], faults: int
) -> None:
    assert len(judge_orders(orders, answered)) == faults


def test_the_checker_finds_an_item_that_is_lost_or_processed_twice() -> None:
    parcels = [("a", 5, 100), ("b", 6, 100), ("b", 7, 101)]
    assert judge_parcels(parcels, {"a", "b"}, killed={100}) == []
    assert len(judge_parcels(parcels, {"a", "b", "c"}, killed=set())) == 2


def test_the_checker_finds_a_tick_that_ran_twice_or_did_not_finish() -> None:
    runs = [("begun", 1.0, 5, 100), ("begun", 1.0, 6, 101), ("ended", 1.0, 6, 101), ("begun", 2.0, 7, 101)]
    ledger = {1.0: ("OK", 6), 2.0: ("OK", 7), 3.0: ("SKIPPED", 0), 4.0: ("LOST", 0)}
    assert len(judge_runs(runs, ledger, killed={100})) == 1
    assert len(judge_runs(runs, ledger, killed=set())) == 3
    assert len(judge_runs(runs, {}, killed=set())) == 2
