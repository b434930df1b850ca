"""``check_fsm`` gets past a state machine's preconditions, and reports what it still did not reach."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any, NewType

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, applies
from tauraft.testing import FSMReport, FSMViolation, Scenario, check_fsm
from tests.testing import deep_fsms as deep

pytestmark = pytest.mark.untimed


def steps_to_the_sleep(fsm: type[FSM], **options: Any) -> list[str]:
    with pytest.raises(FSMViolation) as violation:
        check_fsm(fsm, **options)
    assert "called sleep" in str(violation.value)
    return [line.strip() for line in str(violation.value).splitlines()[1:]]


@pytest.mark.slow
def test_values_inside_answers_are_fed_into_later_commands_and_the_failure_is_still_shortened() -> None:
    steps = steps_to_the_sleep(deep.BugAfterFourCommands)
    assert [step.split()[3].partition("(")[0] for step in steps] == ["Open", "Hold", "Confirm", "Refund"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fsm", "last_step"),
    [
        (deep.BugInALateTimer, "s pass"),
        (deep.BugInAQuery, "asks Peek(reservation='R-"),
        (deep.BugBehindAConstant, "Open(show='premiere')"),
        (deep.BugAfterADeliveredGrant, "ends after it receives its answers"),
    ],
)
def test_a_hidden_bug_is_found_with_the_default_settings(fsm: type[FSM], last_step: str) -> None:
    assert last_step in steps_to_the_sleep(fsm)[-1]


@pytest.mark.slow
def test_an_upgrade_runs_on_the_rows_of_the_previous_version() -> None:
    steps = steps_to_the_sleep(deep.BugInTheUpgrade, upgrade_from=deep.Seats)
    assert len(steps) == 3
    assert steps[-1] == "the cluster upgrades to version 2"


def test_the_values_of_a_scenario_are_fed_into_later_commands() -> None:
    assert "Confirm" in steps_to_the_sleep(deep.BugBehindAPassword, scenario=[deep.Open("open sesame")])[-1]


def test_a_scenario_function_gets_the_answers_and_is_checked_too() -> None:
    def refund(scenario: Scenario) -> None:
        scenario.submit(deep.Open("hamlet"))
        receipt = scenario.submit(deep.Hold("hamlet"), session=1)
        scenario.advance(5)
        with pytest.raises(Refused):
            scenario.submit(deep.Confirm("hamlet", receipt.codes[0]), session=2)
        scenario.submit(deep.Refund(scenario.submit(deep.Confirm("hamlet", receipt.codes[0]), session=1)))
        pytest.fail("the refund sleeps")

    assert "Refund" in steps_to_the_sleep(deep.BugAfterFourCommands, scenario=refund, examples=1)[-1]


def test_a_scenario_that_is_refused_fails_the_check_and_names_its_step() -> None:
    with pytest.raises(Refused) as refused:
        check_fsm(deep.Seats, scenario=[deep.Hold("hamlet")])
    assert "Hold(show='hamlet')" in refused.value.__notes__[0]


@pytest.mark.parametrize("key", [(deep.Audit, "digest"), str])
def test_samples_replace_the_generated_values_of_a_field_or_a_type(key: Any) -> None:
    assert "Audit" in steps_to_the_sleep(deep.BugBehindAnAudit, samples={key: ["f" * 64]})[-1]


def test_a_query_of_the_past_is_not_compared_with_a_restored_replica() -> None:
    assert "Peek" in check_fsm(deep.ReadsThePast, examples=10, unreached="ignore").reached


def test_the_io_of_an_import_hook_is_not_blamed_on_the_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    class Hook:
        def find_spec(self, *_: object) -> None:
            os.stat(__file__)

    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    monkeypatch.setattr(sys, "meta_path", [Hook(), *sys.meta_path])
    assert "Open" in check_fsm(deep.ImportsLazily, examples=3, unreached="ignore").reached


@pytest.fixture(scope="module")
def report() -> FSMReport:
    return check_fsm(deep.NeverGetsThere, examples=20, unreached="ignore")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "reason"),
    [
        ("Hold", "refused with 'sold-out'"),
        ("Confirm", "raised TypeError: expected int, got str"),
        ("Queue", "never answered"),
        ("Expire", "no timer with this command fired"),
        ("Audit", "digest must have 64 characters"),
        ("Peek", "raised KeyError"),
        ("@withdraws(Hold)", "never ran"),
        ("@session_ended(forget)", "raised KeyError"),
        ("upgrade", "upgrade_from="),
    ],
)
def test_each_handler_that_never_succeeded_is_reported_with_the_reason(
    report: FSMReport, handler: str, reason: str
) -> None:
    assert reason in report.unreached[handler]
    assert f"NeverGetsThere: {handler} never" in str(report)


def test_a_handler_that_succeeded_is_reported_with_its_crashes_and_the_lines_that_never_ran(report: FSMReport) -> None:
    source, first = inspect.getsourcelines(deep.NeverGetsThere.open)
    assert report.reached == ("Open",)
    assert report.crashes["Open"].startswith("ZeroDivisionError")
    assert report.missed_lines == {"NeverGetsThere.open (deep_fsms.py, reached by Open)": (first + len(source) - 1,)}


@pytest.mark.slow
def test_nothing_is_printed_if_everything_was_reached(capsys: pytest.CaptureFixture[str]) -> None:
    assert check_fsm(deep.Seats, examples=30, unreached="raise").gaps() == []
    assert capsys.readouterr() == ("", "")


class Mailer(FSM, name="acme.mailer"):
    @applies
    def send(self, context: Context) -> None:
        pass


class Outbox(FSM, name="acme.outbox"):
    @applies
    def send(self, context: Context) -> None:
        context.run(Mailer.send())


def test_the_report_gives_the_advice_that_fits_a_handler_that_never_succeeded(report: FSMReport) -> None:
    outbox = str(check_fsm(Outbox, examples=1, unreached="ignore"))
    assert "another plugin" in outbox and "scenario=" not in outbox
    assert "scenario=[" in str(report) and "another plugin" not in str(report)


def test_the_advice_is_no_part_of_the_reports_data(report: FSMReport) -> None:
    copy = FSMReport(**asdict(report))
    assert copy == report
    assert str(report).startswith(f"{copy}\n")


def test_unreached_handlers_can_fail_the_check() -> None:
    with pytest.raises(FSMViolation, match="Hold never succeeded") as violation:
        check_fsm(deep.NeverGetsThere, examples=5, unreached="raise")
    assert violation.value.rule == "unreached"


def test_the_tracer_of_a_debugger_or_of_coverage_is_put_back() -> None:
    def tracer(*_: object) -> None:
        return None

    before = sys.gettrace()
    sys.settrace(tracer)
    try:
        check_fsm(deep.Seats, examples=1, unreached="ignore")
        assert sys.gettrace() is tracer
    finally:
        sys.settrace(before)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"examples": 0}, "at least 1"),
        ({"unreached": "warn"}, "'report', 'raise' or 'ignore'"),
        ({"upgrade_from": deep.BugInTheUpgrade}, "below 1, got version 2"),
        ({"samples": {(deep.Open, "name"): ["a"]}}, "Open.* has no field 'name'"),
        ({"samples": {"show": ["a"]}}, "must be a class"),
        ({"samples": {NewType("Show", str): ["a"]}}, "must be a class"),
        ({"samples": {str: "abc"}}, "needs a list"),
        ({"scenario": [deep.Open]}, "needs a Command"),
    ],
)
def test_bad_arguments_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        check_fsm(deep.Seats, **options)


@pytest.mark.slow
def test_pytest_shows_the_report_of_a_passing_test_even_if_warnings_are_errors(tmp_path: Path) -> None:
    (tmp_path / "test_seats.py").write_text(
        "from tauraft.testing import check_fsm\n"
        "from tests.testing.deep_fsms import NeverGetsThere\n"
        "def test_it():\n"
        "    check_fsm(NeverGetsThere, examples=5)\n"
    )
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-W", "error", "-p", "tauraft.testing.pytest_plugin"],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout
    assert "NeverGetsThere: Hold never succeeded" in run.stdout.partition("not covered by check_fsm")[2]
