"""Tests that object identity and other facts of one process do not decide a replicated result (SAFETY 53).

``test_error_texts.py`` tests the same for the text of errors.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import pytest

from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM, Command, Context, Table, applies, session_ended
from tauraft.fsm.tables import TableSet
from tauraft.protocol.system import SetQuota
from tauraft.server.state_machine.divergence import ROWS_BETWEEN
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Keys
from tests.primitives.harness import Harness, SessionOf

NAME = "test.fleet"


@dataclass(frozen=True, slots=True)
class Report(Command[None], fsm=NAME):
    hosts: int
    note: str = ""


class Fleet(FSM, name=NAME, version=1):
    status: Table[int, str]
    notes: Table[int, str]

    @applies(Report)
    def report(self, command: Report, context: Context) -> None:
        for host in range(command.hosts):
            self.status[host] = "up"
        if command.note:
            self.notes[0] = command.note

    @session_ended
    def go_down(self, session: int, context: Context) -> None:
        self.status[0] = "down"

    @session_ended
    def come_up(self, session: int, context: Context) -> None:
        self.status[0] = "up"


def fleets(level: int, hosts: int = ROWS_BETWEEN) -> list[tuple[Harness, SessionOf]]:
    """Return two replicas with equal states. The second one has loaded its rows from a snapshot."""
    found = []
    for is_restarted in (False, True):
        replica = Harness(Fleet, level=level)
        session = replica.open()
        session.run(Report(hosts, "x"))
        if is_restarted:
            replica.restore()
        replica.advance(1)
        found.append((replica, session))
    return found


def reports(replica: Harness, session: SessionOf, commands: list[Report]) -> list[tuple[int, bytes]]:
    """Run the commands, let two seconds pass, and return the checkpoints that the replica reported meanwhile."""
    start, found = replica.machine.applied_index, {}
    for command in [*commands, None, None]:
        replica.advance(1) if command is None else session.run(command)
        index, digest = replica.machine.answers.checkpoints.answer(0)
        if index > start:
            found[index] = digest
    return list(found.items())


@pytest.mark.parametrize("level", [3, 4])
@pytest.mark.parametrize("hosts", [ROWS_BETWEEN // 2, ROWS_BETWEEN])
def test_a_restarted_replica_reports_the_same_checkpoints_after_rows_are_rewritten(level: int, hosts: int) -> None:
    commands = [Report(ROWS_BETWEEN // 2), Report(hosts), Report(0)]
    replayed, restarted = (reports(replica, session, commands) for replica, session in fleets(level))
    assert replayed == restarted
    assert len(replayed) == (2 if level >= 4 else 0)


@pytest.mark.parametrize(("level", "expected"), [(3, [False, True]), (4, [False, False])])
def test_only_below_level_4_are_checkpoints_placed_by_identity_as_released_members_place_them(
    level: int, expected: list[bool]
) -> None:
    has_checkpoint = []
    for replica, session in fleets(level):
        session.run(Report(ROWS_BETWEEN))
        checkpoints, index = replica.machine.answers.checkpoints, replica.machine.applied_index
        has_checkpoint.append(checkpoints.answer(index)[0] == index)
        assert checkpoints.parts(index) is None, "no verdict may be based on it"
    assert has_checkpoint == expected


def test_rows_that_were_rewritten_just_before_the_level_rose_do_not_look_like_divergence() -> None:
    found = []
    for replica, session in fleets(3):
        session.run(Report(ROWS_BETWEEN // 2))
        replica.raise_level(4)
        found.append(reports(replica, session, [Report(ROWS_BETWEEN * 3 // 2), Report(0)]))
    assert found[0] == found[1] != []


@pytest.mark.parametrize("level", [1, 3, 4])
@pytest.mark.parametrize("ends_session", [False, True])
def test_watchers_are_not_notified_of_a_row_that_ends_up_with_the_same_bytes(level: int, ends_session: bool) -> None:
    for replica, session in fleets(level, hosts=3):
        before = replica.machine.change_log.end
        session.end() if ends_session else session.run(Report(3))
        assert replica.machine.change_log.end == before


def test_the_quota_gives_a_restarted_replica_the_same_answer_for_rewritten_rows() -> None:
    outcomes = []
    for replica, session in fleets(4, hosts=100):
        replica.system(SetQuota(1, is_automatic=False))
        outcomes.append(session.run(Report(100, "x" * 100)).outcome)
    assert outcomes[0] == outcomes[1]


@dataclass(frozen=True, slots=True)
class Reading:
    value: float
    source: str = field(default="", compare=False)


@pytest.mark.parametrize(
    ("hint", "old", "new", "is_change"),
    [
        (Reading, Reading(1.0), Reading(1.0), False),
        (Reading, Reading(float("nan")), Reading(float("nan")), False),
        (Reading, Reading(0.0), Reading(-0.0), True),
        (Reading, Reading(1.0, "a"), Reading(1.0, "b"), True),
        (Decimal, Decimal("1.0"), Decimal("1.00"), True),
        (int | bool, 1, True, True),
    ],
)
def test_a_row_has_changed_exactly_if_its_bytes_have(hint: Any, old: Any, new: Any, is_change: bool) -> None:
    tables, table = writable(int, hint)
    for row in (old, new):
        tables.begin()
        table[0] = row
        changes = tables.commit()
    assert bool(changes) is is_change


@pytest.mark.parametrize("is_hashed_between", [False, True])
def test_deleting_by_an_equal_key_of_another_type_leaves_the_digest_of_an_empty_table(is_hashed_between: bool) -> None:
    tables, table = writable(tuple[str, int], str)
    tables.begin()
    table["a", 1] = "row"
    tables.commit()
    if is_hashed_between:
        tables.digest()
    tables.begin()
    del table["a", 1.0]
    tables.commit()
    assert (tables.digest(), tables.size_bytes()) == (0, 0)


@pytest.mark.parametrize("digit", ["\N{SUPERSCRIPT TWO}", "\U00011f51"])
def test_a_cursor_with_a_digit_outside_ascii_is_refused_on_every_python(digit: str) -> None:
    with pytest.raises(InvalidCommand, match="cursor"):
        Harness(KeyValue, level=4).query(Keys("", cursor=f"{digit}:"))


def writable(key_hint: Any, row_hint: Any) -> tuple[TableSet, Table[Any, Any]]:
    tables, table = TableSet(), Table[Any, Any](NAME, "rows", key_hint, row_hint)
    tables.add(table)
    tables.writer = NAME
    return tables, table
