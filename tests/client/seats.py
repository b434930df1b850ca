"""A plugin whose grants are meant to outlive a session. It records each withdrawal and its cause."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from tauraft.fsm import FSM, Command, Context, Query, Table, Ticket, answers, applies, withdraws

SEATS: Final = "shop.seats"
GAVE_UP: Final = "the caller gave up"
SESSION_ENDED: Final = "the session ended"


@dataclass(frozen=True, slots=True)
class Book(Command[int], fsm=SEATS):
    seat: int


@dataclass(frozen=True, slots=True)
class BookNow(Command[int], fsm=SEATS):
    """Like ``Book``, but the client knows that this command never waits."""

    waits: ClassVar[bool] = False
    seat: int


@dataclass(frozen=True, slots=True)
class WaitForEver(Command[None], fsm=SEATS):
    pass


@dataclass(frozen=True, slots=True)
class Note(Command[None], fsm=SEATS):
    """A command that grants nothing, like a put."""


@dataclass(frozen=True, slots=True)
class Outcomes(Query[tuple[tuple[int, str], ...]], fsm=SEATS):
    """Returns every seat that was booked, each with the cause of its withdrawal or an empty string."""


class Seats(FSM, name=SEATS, version=1):
    seats: Table[int, str]

    @applies(Book)
    def book(self, command: Book, context: Context) -> int:
        self.seats[command.seat] = ""
        return command.seat

    @applies(BookNow)
    def book_now(self, command: BookNow, context: Context) -> int:
        return self.book(Book(command.seat), context)

    @withdraws(Book)
    def withdraw(self, command: Book, ticket: Ticket[int], context: Context) -> None:
        self.seats[command.seat] = SESSION_ENDED if context.session is None else GAVE_UP

    @withdraws(BookNow)
    def withdraw_now(self, command: BookNow, ticket: Ticket[int], context: Context) -> None:
        self.withdraw(Book(command.seat), ticket, context)

    @applies(WaitForEver)
    def wait(self, command: WaitForEver, context: Context) -> Ticket[None]:
        return context.wait(WaitForEver)

    @withdraws(WaitForEver)
    def stop_waiting(self, command: WaitForEver, ticket: Ticket[None], context: Context) -> None:
        pass

    @applies(Note)
    def note(self, command: Note, context: Context) -> None:
        pass

    @answers(Outcomes)
    def outcomes(self, query: Outcomes) -> tuple[tuple[int, str], ...]:
        return tuple(self.seats.items())
