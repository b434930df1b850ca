"""A third-party plugin in three versions, written for 0.6.0, whose methods declare its messages.

Released code has run this plugin to write the data directories and the log in this folder. Do not change what it
stores, answers or raises: it stands for a package that users have installed and that tauraft must keep running.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from tauraft import hookimpl
from tauraft.commands import Put
from tauraft.fsm import FSM, Context, Index, QueryContext, Table, answers, applies, migrates, session_ended

SEATS: Final = "acme.seats"


@dataclass(frozen=True, slots=True)
class Seat:
    row: int
    guest: str | None = None


class Seats1(FSM, name=SEATS):
    seats: Table[int, Seat]
    prices: Table[int, int]
    by_guest: Index[tuple[int, str], int, Seat] = Index("seats", lambda seat: (seat.row, seat.guest))

    @applies
    def build(self, context: Context, count: int) -> None:
        for number in range(count):
            self.seats[number], self.prices[number] = Seat(number // 10), number

    @applies
    def reserve(self, context: Context, number: int, guest: str, for_s: int = 1) -> str | None:
        """Give a seat to ``guest`` for some time, write a key, and answer with the previous guest."""
        before = self.seats[number]
        self.seats[number] = Seat(before.row, guest)
        context.schedule(str(number), timedelta(seconds=for_s), Seats1.vacate(number))
        context.run(Put(f"seats/{number}", b"%d" % context.term))
        return before.guest

    @applies
    def vacate(self, context: Context, number: int) -> None:
        self.seats[number] = Seat(self.seats[number].row)

    @applies
    def count(self, context: Context, row: int, guest: str | None) -> int:
        """Count a guest's seats. This is a command so that the log has the lookup."""
        return len(list(self.by_guest.find((row, guest))))

    @answers
    def guests(self) -> dict[int, str]:
        return {number: seat.guest for number, seat in self.seats.items() if seat.guest}

    @session_ended
    def note_departure(self, session: int, context: Context) -> None:
        self.prices[0] = self.prices.get(0, 0) + 1


class Seats2(Seats1, version=2):
    @migrates(Seats1, "prices")
    def to_cents(self, number: int, price: int, context: QueryContext) -> tuple[int, int]:
        return number, price * 100


class Seats3(Seats2, version=3):
    """This version never becomes active, because its first migration reads a table that is not converted yet."""

    @migrates(Seats2, "seats")
    def sort_by_price(self, number: int, seat: Seat, context: QueryContext) -> tuple[int, Seat]:
        return number, Seat(self.prices.get(number, 0), seat.guest)

    @migrates(Seats2, "prices")
    def to_euros(self, number: int, price: int, context: QueryContext) -> tuple[int, int]:
        return number, price // 100


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [Seats1, Seats2]
