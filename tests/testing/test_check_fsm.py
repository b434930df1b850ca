"""Tests that ``check_fsm`` accepts correct state machines, and reports a broken rule with minimal commands."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tauraft.fsm import FSM, Context, Table, applies
from tauraft.testing import FSMViolation, check_fsm
from tests.testing import bad_fsms as bad

pytestmark = [pytest.mark.slow, pytest.mark.untimed]


def test_a_good_state_machine_passes() -> None:
    check_fsm(bad.Good, examples=60)


def test_check_fsm_generates_all_field_types_and_does_not_count_an_import_as_io() -> None:
    sys.modules.pop("_strptime", None)
    check_fsm(bad.ReadsDates, examples=30)


def test_a_script_can_check_its_own_class(tmp_path: Path) -> None:
    script = tmp_path / "service.py"
    source = Path(bad.__file__).read_text(encoding="utf-8")
    script.write_text(
        f"{source}\n\nif __name__ == '__main__':\n    from tauraft.testing import check_fsm\n    check_fsm(Good, examples=5)\n",
        encoding="utf-8",
    )
    subprocess.run([sys.executable, str(script)], check=True)


@pytest.mark.parametrize(
    ("fsm", "rule"),
    [
        (bad.ReadsTheTime, "clock"),
        (bad.ReadsTheDate, "clock"),
        (bad.Draws, "random"),
        (bad.AsksTheSystemForChance, "random"),
        (bad.Opens, "io"),
        (bad.Prints, "io"),
        (bad.IteratesASet, "hash-order"),
        (bad.NamesNoZone, "hash-order"),
        (bad.RemembersInItself, "state"),
        (bad.RemembersInItsClass, "state"),
        (bad.RemembersInAGlobal, "state"),
        (bad.LeavesGhosts, "undo"),
        (bad.ForgetsOnlyWithTheSession, "undo"),
        (bad.HidesWhatItKnows, "snapshot"),
        (bad.CountsForTheProcess, "determinism"),
    ],
)
def test_check_fsm_reports_the_rule_that_each_bad_state_machine_breaks(fsm: type[FSM], rule: str) -> None:
    with pytest.raises(FSMViolation) as violation:
        check_fsm(fsm)
    assert violation.value.rule == rule


def test_a_violation_is_shrunk_to_the_shortest_command_sequence() -> None:
    with pytest.raises(FSMViolation) as violation:
        check_fsm(bad.ReadsTheTime)
    (step,) = str(violation.value).splitlines()[1:]
    assert "Add(name=" in step
    with pytest.raises(FSMViolation) as violation:
        check_fsm(bad.IteratesASet)
    assert len(str(violation.value).splitlines()) == 2


def test_a_class_defined_in_a_function_is_refused_with_the_remedy() -> None:
    class Local(FSM, name="bad.counter"):
        counts: Table[str, int]

        @applies(bad.Add)
        def add(self, command: bad.Add, context: Context) -> int:
            return 0

    with pytest.raises(TypeError, match="define it in a module"):
        check_fsm(Local, examples=2)
