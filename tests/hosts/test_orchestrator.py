"""The application in ``examples/deploy/app`` survives an orchestrator, and the orchestrator's checks notice faults."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.cluster.harness import ROOT
from tests.hosts import network
from tests.hosts.traffic import Hold, lock_faults, longest_pause_s, write_faults


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_the_example_application_keeps_its_guarantees_through_each_kind_of_step() -> None:
    """The limit for pauses is generous, because a busy machine starves the replicas. The long run checks for 2 s."""
    if network.why_not():
        pytest.skip(network.why_not())
    steps = ["kill", "blue-green", "scale", "rollout", "restart"]
    command = [sys.executable, "-m", "tests.hosts.orchestrator", "1", "--max-replicas=3", "--max-pause=20", "--only"]
    with subprocess.Popen([*command, *steps], cwd=ROOT) as orchestrator:
        try:
            assert orchestrator.wait() == 0
        finally:
            orchestrator.terminate()  # unlike SIGKILL, this lets it remove its pods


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


def test_a_pause_may_reach_the_beginning_or_the_end_of_a_step() -> None:
    assert [longest_pause_s(times_s, 10, 20) for times_s in ([9, 16, 19], [11, 13, 21], [11, 19], [])] == [6, 7, 8, 10]
