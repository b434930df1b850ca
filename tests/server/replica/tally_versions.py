"""Provides a plugin and two second versions of it: one whose upgrade succeeds, and one whose upgrade fails."""

from __future__ import annotations

from dataclasses import dataclass

from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies

NAME = "test.tally"


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=NAME):
    name: str


@dataclass(frozen=True, slots=True)
class Seen(Query[tuple[str, ...]], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Sum:
    count: int


@dataclass(frozen=True, slots=True)
class SumWithNote:
    count: int
    note: str = ""


class Tally(FSM, name=NAME, version=1):
    sums: Table[str, Sum]
    seen: Table[str, bool]
    same: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        count = self.sums.get(command.name, Sum(0)).count + 1
        self.sums[command.name], self.seen[command.name], self.same[command.name] = Sum(count), True, count
        return count


class Wise(FSM, name=NAME, version=2, drops=("seen",)):
    sums: Table[str, SumWithNote]
    seen: Table[int, str]  # a new table that reuses the dropped table's name
    same: Table[str, int]

    def upgrade(self, from_version: int, context: Context) -> None:
        for number, name in enumerate(context.read(Tally).seen):
            self.seen[number] = name

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.sums[command.name] = SumWithNote(self.sums[command.name].count + 1, "noted")
        return self.sums[command.name].count

    @answers(Seen)
    def all_seen(self, query: Seen) -> tuple[str, ...]:
        return tuple(self.seen.values())


class Picky(FSM, name=NAME, version=2):
    """A version whose upgrade makes several changes and then fails on any name other than "a"."""

    sums: Table[str, SumWithNote]
    seen: Table[str, bool]
    same: Table[str, int]

    def upgrade(self, from_version: int, context: Context) -> None:
        self.same.clear()
        context.schedule("x", context.now_ns, Add("x"))
        for name in list(self.sums):
            self.sums[name] = SumWithNote({"a": 1}[name])
