"""``check_fsm`` checks a state machine that is not defined in a file, and reports the rule that it cannot check."""

import sys
from pathlib import Path
from types import ModuleType

import pytest

from tauraft.testing import FSMViolation, check_fsm
from tests.testing import bad_fsms


@pytest.fixture
def notebook(monkeypatch):
    module = ModuleType("notebook")
    monkeypatch.setitem(sys.modules, "notebook", module)
    exec(compile(Path(bad_fsms.__file__).read_text(encoding="utf-8"), "<cell 1>", "exec"), vars(module))
    return module


def test_the_report_says_that_hash_order_was_not_checked(notebook, capsys):
    report = check_fsm(notebook.Good, examples=3)
    assert list(report.skipped) == ["hash-order"] and "not defined in a file" in capsys.readouterr().err


def test_the_other_rules_are_checked(notebook):
    with pytest.raises(FSMViolation) as raised:
        check_fsm(notebook.ReadsTheTime, examples=3)
    assert raised.value.rule == "clock"


def test_lines_of_a_cell_that_never_ran_are_reported(notebook):
    cell = """
class Rare(FSM, name="bad.counter"):
    @applies(Add)
    def add(self, command, context):
        if context.revision < 0:
            return 1
        return 0
"""
    exec(compile(cell, "<cell 2>", "exec"), vars(notebook))
    assert list(check_fsm(notebook.Rare, examples=3).missed_lines.values()) == [(6,)]
