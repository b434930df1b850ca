"""Provides a plugin with writes, waits, failures and timers, for the tests of applying commands."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Query, Table, Ticket, answers, applies, session_ended, withdraws
from tests.primitives.harness import SECOND_NS

DESK = "test.desk"


@dataclass(frozen=True, slots=True)
class Note(Command[int], fsm=DESK):
    """Stores a line of text and returns the revision."""

    text: str


@dataclass(frozen=True, slots=True)
class Take(Command[int], fsm=DESK):
    """Waits until the desk is free, takes it, and returns the revision of the grant."""


@dataclass(frozen=True, slots=True)
class Leave(Command[None], fsm=DESK):
    """Passes the desk to the next waiter. ``answer`` selects the kind of answer that the waiter gets."""

    answer: str = "good"


@dataclass(frozen=True, slots=True)
class Fail(Command[int], fsm=DESK):
    how: str


@dataclass(frozen=True, slots=True)
class Later(Command[None], fsm=DESK):
    """Schedules ``times`` timers, each of which runs the command named by ``how`` after ``seconds``."""

    seconds: int
    how: str
    times: int = 1


@dataclass(frozen=True, slots=True)
class OnWall(Command[None], fsm=DESK):
    """Schedules a ``Note`` for when the wall clock reaches ``at_ns``."""

    at_ns: int


@dataclass(frozen=True, slots=True)
class Lines(Query[tuple[str, ...]], fsm=DESK):
    pass


class Strange(Refused):
    number: int = 0
    wire_attributes = ("number",)


class Desk(FSM, name=DESK, version=1):
    lines: Table[int, str]
    holder: Table[str, Ticket[int]]
    waiting: Table[int, Ticket[int]]

    @applies(Note)
    def note(self, command: Note, context: Context) -> int:
        self.lines[context.revision] = command.text
        return context.revision

    @applies(Take)
    def take(self, command: Take, context: Context) -> int | Ticket[int]:
        ticket = context.wait(Take)
        if "desk" in self.holder:
            self.waiting[context.revision] = ticket
            return ticket
        self.holder["desk"] = ticket
        return context.revision

    @withdraws(Take)
    def give_up(self, command: Take, ticket: Ticket[int], context: Context) -> None:
        if self.waiting.pop(ticket.revision, None) is None and self.holder.get("desk") == ticket:
            self._next("good", context)

    @applies(Leave)
    def leave(self, command: Leave, context: Context) -> None:
        self._next(command.answer, context)

    @session_ended
    def ended(self, session: int, context: Context) -> None:
        holder = self.holder.get("desk")
        if holder is not None and holder.session == session:
            self._next("good", context)

    def _next(self, answer: str, context: Context) -> None:
        self.holder.pop("desk", None)
        first = self.waiting.first()
        if first is not None:
            key, ticket = first
            del self.waiting[key]
            self.holder["desk"] = ticket
            wrong: Any = {"good": context.revision, "wrong type": "text", "refusal": Refused("no", "not today")}[answer]
            context.answer(ticket, wrong)

    @applies(Fail)
    def fail(self, command: Fail, context: Context) -> int:
        self.lines[context.revision] = "undone"
        match command.how:
            case "refuse":
                raise Refused("no", "not today")
            case "refuse strangely":
                raise Strange("no", "\ud800", number=1 << 80)
            case "memory":
                raise MemoryError
            case "wrong answer":
                return "text"  # type: ignore[return-value]
            case _:
                raise ZeroDivisionError(command.how)

    @applies(Later)
    def later(self, command: Later, context: Context) -> None:
        for number in range(command.times):
            context.schedule(
                f"{command.how}{number}", context.now_ns + command.seconds * SECOND_NS, _TIMED[command.how]
            )

    @applies(OnWall)
    def on_wall(self, command: OnWall, context: Context) -> None:
        context.schedule("wall", command.at_ns, Note("wall"), clock="wall")

    @answers(Lines)
    def all_lines(self, query: Lines) -> tuple[str, ...]:
        return tuple(self.lines.values())


_TIMED: dict[str, Command[Any]] = {"note": Note("timer"), "raise": Fail("bug")}
