"""The application in ``examples/deploy/app`` survives an orchestrator, and the orchestrator's checks notice faults."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass

import pytest

from tests.cluster.harness import ROOT
from tests.hosts import network
from tests.hosts.rules import back_off_s, next_move
from tests.hosts.steps import DRILLS_AND_MOVES, FIXED_STEPS, KINDS
from tests.hosts.traffic import DRILL_NOTE, Hold, lock_faults, longest_pause_s, write_faults

COMMON_STEPS = ("kill", "blue-green", "scale", "outage-rollout", "restart")


def play(*steps: str) -> None:
    """Run the orchestrator. The limit for pauses is generous, because a busy machine starves the replicas."""
    if network.why_not():
        pytest.skip(network.why_not())
    command = [sys.executable, "-m", "tests.hosts.orchestrator", "1", "--max-replicas=3", "--max-pause=20", "--only"]
    with subprocess.Popen([*command, *steps], cwd=ROOT) as orchestrator:
        try:
            assert orchestrator.wait() == 0
        finally:
            orchestrator.terminate()  # unlike SIGKILL, this lets it remove its pods


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_the_example_application_keeps_its_guarantees_through_the_common_steps() -> None:
    play(*COMMON_STEPS)


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.timeout(3600)
def test_the_example_application_keeps_its_guarantees_through_each_other_kind_of_step() -> None:
    play(*(step for step in KINDS if step not in (*COMMON_STEPS, *DRILLS_AND_MOVES)))


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.timeout(1800)
def test_the_example_application_keeps_its_guarantees_through_each_drill_and_move() -> None:
    play(*FIXED_STEPS.values())


@dataclass
class Replica:
    is_ready: bool


@pytest.mark.parametrize(
    ("new", "old", "max_surge", "max_unavailable", "started", "deleted"),
    [
        pytest.param("", "+++", 1, 0, 1, "", id="surge"),
        pytest.param("", "+++", 5, 0, 3, "", id="no-more-than-replicas"),
        pytest.param("+--", "+++", 3, 0, 0, "+", id="one-old-for-each-ready"),
        pytest.param("-", "+++", 1, 1, 0, "+", id="unavailable"),
        pytest.param("-", "---", 1, 0, 0, "", id="broken-pods-stay"),
        pytest.param("", "+++---", 3, 0, 0, "---", id="rollover"),
        pytest.param("+++", "---", 3, 0, 0, "---", id="rollback"),
        pytest.param("++-+", "", 3, 0, 0, "-", id="scale-down"),
    ],
)
def test_a_deployment_of_three_follows_the_rules_of_kubernetes(
    new: str, old: str, max_surge: int, max_unavailable: int, started: int, deleted: str
) -> None:
    def pods(signs: str) -> list[Replica]:
        return [Replica(is_ready=sign == "+") for sign in signs]

    move = next_move(pods(new), pods(old), replicas=3, max_surge=max_surge, max_unavailable=max_unavailable)
    assert move == (started, pods(deleted))


def test_the_back_off_doubles_up_to_five_minutes_and_ends_after_a_run_of_ten() -> None:
    assert [back_off_s(previous_s, 599) for previous_s in (None, 0, 10, 160, 300)] == [0, 10, 20, 300, 300]
    assert back_off_s(300, 600) == 0


@pytest.mark.parametrize(
    ("later", "fault"),
    [(Hold(2.0, 3.0, 8), ""), (Hold(1.9, 3.0, 8), "two holders"), (Hold(2.0, 3.0, 7), "did not grow")],
)
def test_holds_that_overlap_or_repeat_a_token_are_faults(later: Hold, fault: str) -> None:
    faults = lock_faults([later, Hold(1.0, 2.0, 7)])
    assert [fault in found for found in faults] == ([True] if fault else [])


def test_a_missing_or_changed_write_is_a_fault_and_an_unacknowledged_one_is_not() -> None:
    assert write_faults({"a": "1"}, {})
    assert write_faults({"a": "1"}, {"a": "2"})
    assert not write_faults({"a": "1"}, {"a": "1", "b": "2"})


def test_the_note_of_a_drill_is_a_fault() -> None:
    assert write_faults({}, {DRILL_NOTE: "app-4"}) == ["the data comes from the drill in app-4"]


def test_a_pause_may_reach_the_beginning_or_the_end_of_a_step() -> None:
    assert [longest_pause_s(times_s, 10, 20) for times_s in ([9, 16, 19], [11, 13, 21], [11, 19], [])] == [6, 7, 8, 10]
