"""Tests that ``check_fsm`` accepts correct state machines, and reports a broken rule with minimal commands."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from contextlib import redirect_stdout
from io import TextIOWrapper
from pathlib import Path
from tempfile import NamedTemporaryFile
from uuid import UUID, uuid4

import pytest

from tauraft.fsm import FSM, Context, Table, applies
from tauraft.testing import FSMViolation, check_fsm
from tauraft_plugins.rates.fsm import Rates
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
        (bad.Sleeps, "io"),
        (bad.WritesAFile, "io"),
        (bad.StartsAProcess, "io"),
        (bad.ChangesARowInPlace, "state"),
        (bad.CachesAnAnswer, "state"),
        (bad.RemembersInItself, "state"),
        (bad.RemembersInItsClass, "state"),
        (bad.RemembersInAGlobal, "state"),
        (bad.LeavesGhosts, "undo"),
        (bad.ForgetsOnlyWithTheSession, "undo"),
        (bad.HidesWhatItKnows, "snapshot"),
        (bad.CountsForTheProcess, "state"),
    ],
)
def test_check_fsm_reports_the_rule_that_each_bad_state_machine_breaks(fsm: type[FSM], rule: str) -> None:
    with pytest.raises(FSMViolation) as violation:
        check_fsm(fsm)
    assert violation.value.rule == rule


def test_a_violation_is_shrunk_to_the_shortest_command_sequence() -> None:
    with pytest.raises(FSMViolation) as violation:
        check_fsm(bad.Sleeps)
    (step,) = str(violation.value).splitlines()[1:]
    assert "Add(name=" in step


def test_a_class_defined_in_a_function_can_be_checked() -> None:
    class Local(FSM, name="bad.counter"):
        counts: Table[str, int]

        @applies(bad.Add)
        def add(self, command: bad.Add, context: Context) -> int:
            return 0

    assert check_fsm(Local, examples=2).reached == ("Add",)


def test_a_handler_may_use_clocks_random_numbers_files_and_loggers() -> None:
    assert set(check_fsm(bad.IsOrdinaryPython, examples=30, unreached="ignore").reached) == {"Tags", "redeem", "age"}


def test_a_handler_may_print_to_a_stream_that_wraps_a_file(tmp_path: Path) -> None:
    """pytest captures the output in this way on Windows."""
    with (
        NamedTemporaryFile(dir=tmp_path, buffering=0) as file,
        TextIOWrapper(file, "utf-8", write_through=True) as stream,
    ):
        with redirect_stdout(stream):
            check_fsm(bad.IsOrdinaryPython, examples=5, unreached="ignore")
        assert file.tell() > 0


def test_each_sequence_starts_with_the_random_ids_that_the_scenario_got() -> None:
    tickets: list[UUID] = []

    class SleepsForThatTicket(FSM, name="bad.tickets"):
        tickets: Table[UUID, bool]

        @applies
        def issue(self, context: Context) -> UUID:
            self.tickets[ticket := uuid4()] = True
            return ticket

        @applies
        def look(self, context: Context) -> None:
            if tickets[0] in self.tickets:
                time.sleep(0)

    with pytest.raises(FSMViolation, match=r"^io"):
        check_fsm(SleepsForThatTicket, scenario=lambda steps: tickets.append(steps.submit(SleepsForThatTicket.issue())))


def test_a_handler_is_stopped_before_it_uses_a_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        monkeypatch.setattr(bad, "SOCKETS", [theirs])
        with pytest.raises(FSMViolation, match=r"^io: a handler called socket.send"):
            check_fsm(bad.SendsAMessage)
        ours.setblocking(False)
        with pytest.raises(BlockingIOError):
            ours.recv(1)


def test_a_bundled_handler_must_still_be_deterministic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Rates, "command_handler", classmethod(lambda cls, kind: lambda *arguments: time.time()))
    with pytest.raises(FSMViolation, match=r"^clock"):
        check_fsm(Rates)


def test_the_argument_released_is_refused_with_the_way_out() -> None:
    with pytest.raises(TypeError, match="delete the argument and its file"):
        check_fsm(bad.Good, released="good-1.txt")
