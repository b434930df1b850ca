"""A plugin for the workload: sums that show at once when a command took effect twice, or not at all.

In three releases, so that a run can update its members one by one.  The second has one more field in its message, and a second version of
its state machine beside the first.  Each runs one more level of the cluster, and at each level a command writes another row: members that
were not at the same level for the same entry would differ.
"""

from __future__ import annotations

from typing import Any, Final

from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.machine import levels
from tauraft.records import dataclass

NAME: Final = "simulator.tally"


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=NAME):
    """Answers the sum after it."""

    name: str
    amount: int


def _add(sums: Table[str, int], command: Add | AddWithNote, context: Context) -> int:
    total = sums[command.name] = sums.get(command.name, 0) + command.amount
    sums[f"{command.name} at level {context.level}"] = total
    return total


class Tally(FSM, name=NAME, version=1):
    sums: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        return _add(self.sums, command, context)


@dataclass(frozen=True, slots=True)
class AddWithNote(Command[int], fsm=NAME, tag="Add"):
    """``Add`` as the second release has it."""

    name: str
    amount: int
    note: str = ""


class TallyAsBefore(FSM, name=NAME, version=1):
    """The first version, in the second release."""

    sums: Table[str, int]

    @applies(AddWithNote)
    def add(self, command: AddWithNote, context: Context) -> int:
        return _add(self.sums, command, context)


class TallyWithNotes(FSM, name=NAME, version=2):
    sums: Table[str, int]
    notes: Table[str, str]

    def upgrade(self, from_version: int, context: Context) -> None:
        for name in self.sums:
            self.notes[name] = "from before"

    @applies(AddWithNote)
    def add(self, command: AddWithNote, context: Context) -> int:
        self.notes[command.name] = command.note
        return _add(self.sums, command, context)


@dataclass(frozen=True, slots=True)
class Release:
    plugins: tuple[Any, ...]
    newest_level: int


RELEASES: Final = (
    Release((Tally,), levels.OLDEST),
    Release((TallyAsBefore, TallyWithNotes), levels.NEWEST),
    Release((TallyAsBefore, TallyWithNotes), levels.NEWEST + 1),
)
