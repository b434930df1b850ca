"""Provides a plugin whose handlers and tables can be edited, and a list of such edits."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from random import Random
from typing import Final

from tauraft.commands import Add, Put
from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Table, applies

NAME: Final = "simulator.bookings"
LAPSED: Final = "lapsed/"  # the prefix of the keys that timers write


@dataclass(frozen=True, slots=True)
class Book(Command[None], fsm=NAME):
    name: str
    seats: int = 2


@dataclass(frozen=True, slots=True)
class Note(Command[None], fsm=NAME):
    name: str


@dataclass(frozen=True, slots=True)
class Lapse(Command[None], fsm=NAME):
    name: str


@dataclass(frozen=True, slots=True)
class Code:
    """What the handlers do for each booking."""

    max_seats: int = 2  # a larger booking fails, after it has done everything else
    revisions: int = 0
    notes: int = 0  # nested commands of the plugin itself
    puts: int = 0
    wording: str = ""  # how the values of puts begin
    added: int = 0  # to the counter "seats"
    timers: int = 0
    lapse_s: float = 0.2
    puts_on_lapse: bool = False
    is_random: bool = False  # whether the keys and times of timers, and the values of puts, are random
    has_notes: bool = False  # whether the plugin declares a second table


def bookings(code: Code, seed: int = 0) -> type[FSM]:
    """Return the plugin for one process. ``seed`` determines the random values that its handlers draw."""
    random = Random(seed)

    class Bookings(FSM, name=NAME):
        seats: Table[str, int]
        if code.has_notes:
            notes: Table[str, str]

        @applies(Book)
        def book(self, command: Book, context: Context) -> None:
            drawn = random.uniform(0.2, 2) if code.is_random else 1
            self.seats[command.name] = command.seats
            for _ in range(code.revisions):
                context.new_revision()
            for _ in range(code.notes):
                context.run(Note(command.name))
            for number in range(code.puts):
                context.run(Put(f"{command.name}/{number}", f"{code.wording}{drawn}".encode()))
            if code.added:
                context.run(Add("seats", code.added))
            for number in range(code.timers):
                key = f"{command.name}/{number}/{drawn}"
                context.schedule(key, timedelta(seconds=code.lapse_s * drawn), Lapse(key))
            if command.seats > code.max_seats:
                raise Refused("too many seats")

        @applies(Note)
        def note(self, command: Note, context: Context) -> None:
            self.seats[command.name] += 1

        @applies(Lapse)
        def lapse(self, command: Lapse, context: Context) -> None:
            self.seats[command.name] = 0
            if code.puts_on_lapse:
                context.run(Put(LAPSED + command.name, b""))

    return Bookings


@dataclass(frozen=True, slots=True)
class Edit:
    before: Code
    after: Code
    in_transactions: bool = False  # whether the clients book in a transaction with a put
    # If set, the clients delete all but this many of the keys that bookings have put, well before the members stop.
    unconsumed: int | None = None


def _both_ways(forward: str, back: str, one: Code, other: Code, **options: bool) -> dict[str, Edit]:
    return {forward: Edit(one, other, **options), back: Edit(other, one, **options)}


_BUSY: Final = Code(max_seats=1, revisions=1, notes=1, puts=1, added=1, timers=2, puts_on_lapse=True)
_STRICT, _LENIENT = Code(max_seats=1, notes=1, timers=1), Code(notes=1, timers=1)
_RANDOM_TIMERS, _RANDOM_PUTS = Code(timers=2, is_random=True), Code(timers=1, puts=1, is_random=True)
EDITS: Final = {
    "nothing": Edit(_BUSY, _BUSY, in_transactions=True),
    **_both_ways("more_timers", "fewer_timers", Code(timers=1), Code(timers=3)),
    **_both_ways("later_timers", "earlier_timers", Code(timers=1), Code(timers=1, lapse_s=3_600)),
    **_both_ways("more_own_commands", "fewer_own_commands", Code(), Code(notes=2)),
    **_both_ways("more_revisions", "fewer_revisions", Code(), Code(revisions=3)),
    **_both_ways("now_succeeds", "now_fails", _STRICT, _LENIENT),
    **_both_ways("transaction_succeeds", "transaction_fails", _STRICT, _LENIENT, in_transactions=True),
    **_both_ways("more_puts", "fewer_puts", Code(puts=1), Code(puts=2)),
    **_both_ways("put_at_later_revision", "put_at_earlier_revision", Code(puts=1), Code(puts=1, revisions=1)),
    "no_put_by_timer": Edit(Code(timers=1, puts_on_lapse=True), Code(timers=1)),
    "earlier_put_by_timer": Edit(
        Code(timers=1, lapse_s=3_600, puts_on_lapse=True), Code(timers=1, lapse_s=1_800, puts_on_lapse=True)
    ),
    "other_amount": Edit(Code(added=1), Code(added=2)),
    "random_timers": Edit(_RANDOM_TIMERS, _RANDOM_TIMERS),
    "random_puts": Edit(_RANDOM_PUTS, _RANDOM_PUTS),
    "reworded_and_consumed": Edit(Code(puts=1), Code(puts=1, wording="new"), unconsumed=0),
    "reworded_and_one_left": Edit(Code(puts=1), Code(puts=1, wording="new"), unconsumed=1),
    "random_and_consumed": Edit(Code(puts=1, is_random=True), Code(puts=1, is_random=True), unconsumed=0),
}
# Edited declarations need level 8.
ALL_EDITS: Final = EDITS | {"new_table": Edit(Code(puts=1, timers=1), Code(puts=2, timers=1, has_notes=True))}
