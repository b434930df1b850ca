"""Plays the dense chaos runs, which check each primitive's promises through the public API during faults."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tauraft.simulator.world import SeedFailed
from tauraft_primitives.counters.handle import AsyncIds
from tests.simulator.chaos.batches import quickly
from tests.simulator.chaos.dense import scene
from tests.simulator.chaos.dense.methods import (
    CALLED_INDIRECTLY,
    NOT_CALLED,
    all_handles,
    never_named,
    public_methods,
    required_methods,
)
from tests.simulator.chaos.dense.runs import SUBJECTS, play_dense

DOCS = Path(__file__).parents[2] / "docs"
SEEDS = [pytest.param(seed, marks=pytest.mark.soak if seed else pytest.mark.slow) for seed in range(3)]

pytestmark = pytest.mark.timeout(900)


@pytest.mark.untimed
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("subject", SUBJECTS)
def test_promises_hold_during_faults(subject: str, seed: int) -> None:
    with quickly():
        assert play_dense(seed, subject).acknowledged > 0, "the workload did not work"


def test_each_public_method_of_a_handle_belongs_to_a_subject_or_is_listed_with_a_reason() -> None:
    played = {handle for subject in SUBJECTS.values() for handle in subject.handles}
    assert [method.name for method in required_methods(all_handles()) if method.owner not in played] == []


def test_each_public_method_of_a_handle_is_named_by_a_run_or_is_listed_with_a_reason() -> None:
    unnamed = set(never_named(all_handles()))
    assert not (missing := unnamed - CALLED_INDIRECTLY), (
        f"call {', '.join(sorted(missing))} in its primitive's run in tests/simulator/chaos/dense, or list it in "
        "NOT_CALLED or CALLED_INDIRECTLY in methods.py there"
    )
    assert unnamed == CALLED_INDIRECTLY, "remove from CALLED_INDIRECTLY the methods that a run now names"


def test_each_listed_method_exists() -> None:
    listed = {name for names in NOT_CALLED.values() for name in names}
    assert listed - {method.name for method in public_methods(all_handles())} == set()


@pytest.mark.slow
@pytest.mark.untimed
def test_a_run_fails_if_it_never_calls_a_method_of_its_handles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncIds, "added", lambda self: None, raising=False)
    monkeypatch.setattr(scene, "SETTLE_S", 1)
    with quickly(), pytest.raises(SeedFailed, match=r"neither called nor listed.*AsyncIds.added.*\n.*--dense allow"):
        play_dense(0, "allowances", rounds=0)


def test_the_table_of_promises_names_each_subject_guarantee_and_primitive() -> None:
    page = (DOCS.parent / "tests/PROMISES.md").read_text(encoding="utf-8")
    guarantees = (DOCS / "reference/guarantees.md").read_text(encoding="utf-8")
    headings = set(re.findall(r"^## (.*)", guarantees, re.MULTILINE)) - {"Assumptions", "What is not guaranteed"}
    expected = [f"/guarantees.md#{heading.lower().replace(' ', '-')})" for heading in sorted(headings)]
    expected += [f"/primitives/{path.name}" for path in (DOCS / "primitives").glob("*.md") if path.stem != "index"]
    expected += [f"*{subject}*" for subject in SUBJECTS]
    assert [text for text in expected if text not in page] == []
    assert [path for path in re.findall(r"`(tests/\S+)`", page) if not (DOCS.parent / path).exists()] == []
