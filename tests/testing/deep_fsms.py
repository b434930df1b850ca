"""State machines with code that purely random commands do not reach."""

from __future__ import annotations

import time
from dataclasses import dataclass

from tauraft.errors import Refused
from tauraft.fsm import (
    FSM,
    Command,
    Context,
    Query,
    QueryContext,
    Table,
    Ticket,
    answers,
    applies,
    session_ended,
    withdraws,
)

NAME = "deep.seats"
DAY_NS = 86_400 * 10**9


@dataclass(frozen=True, slots=True)
class Receipt:
    show: str
    codes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Open(Command[None], fsm=NAME):
    show: str


@dataclass(frozen=True, slots=True)
class Hold(Command[Receipt], fsm=NAME):
    show: str


@dataclass(frozen=True, slots=True)
class Confirm(Command[int], fsm=NAME):
    show: str
    reservation: str


@dataclass(frozen=True, slots=True)
class Refund(Command[None], fsm=NAME):
    invoice: int


@dataclass(frozen=True, slots=True)
class Expire(Command[None], fsm=NAME, by_timer=True):
    pass


@dataclass(frozen=True, slots=True)
class Queue(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Peek(Query[int], fsm=NAME):
    reservation: str


@dataclass(frozen=True, slots=True)
class Audit(Command[None], fsm=NAME):
    digest: str

    def __post_init__(self) -> None:
        if len(self.digest) != 64:
            raise ValueError("digest must have 64 characters")


class Seats(FSM, name=NAME):
    """Breaks no rule. Each command needs the answer of the one before it."""

    shows: Table[str, bool]
    held: Table[tuple[str, str], int]
    invoices: Table[int, str]

    @applies(Open)
    def open(self, command: Open, context: Context) -> None:
        self.shows[command.show] = True

    @applies(Hold)
    def hold(self, command: Hold, context: Context) -> Receipt:
        if command.show not in self.shows:
            raise Refused("no-show", "no such show")
        self.held[command.show, f"R-{context.revision}"] = context.session or 0
        return Receipt(command.show, (f"R-{context.revision}",))

    @applies(Confirm)
    def confirm(self, command: Confirm, context: Context) -> int:
        if self.held.pop((command.show, command.reservation), None) != context.session:
            raise Refused("not-held", "this session does not hold that reservation")
        self.invoices[7_000 + context.revision] = command.show
        return 7_000 + context.revision

    @applies(Refund)
    def refund(self, command: Refund, context: Context) -> None:
        if self.invoices.pop(command.invoice, None) is None:
            raise Refused("no-invoice", "no such invoice")
        self.refunded()

    def refunded(self) -> None:
        pass


class BugAfterFourCommands(Seats):
    def refunded(self) -> None:
        time.sleep(0)


class BugInALateTimer(Seats):
    @applies(Open)
    def open(self, command: Open, context: Context) -> None:
        context.schedule(str(context.revision), context.wall_ns + 400 * DAY_NS, Expire(), clock="wall")

    @applies(Expire)
    def expire(self, command: Expire, context: Context) -> None:
        time.sleep(0)


class BugInAQuery(Seats):
    @answers(Peek)
    def peek(self, query: Peek) -> int:
        return sum(time.sleep(0) or 1 for _, code in self.held if code == query.reservation)


class BugBehindAConstant(Seats):
    @applies(Open)
    def open(self, command: Open, context: Context) -> None:
        if command.show == "premiere":
            time.sleep(0)


class BugAfterADeliveredGrant(FSM, name=NAME):
    """Has a bug in its ``session_ended`` handler that only an acknowledged grant reaches.

    Other grants are withdrawn first.
    """

    holders: Table[int, bool]

    @applies(Queue)
    def queue(self, command: Queue, context: Context) -> None:
        self.holders[context.session or 0] = True

    @withdraws(Queue)
    def withdraw(self, command: Queue, ticket: Ticket[None], context: Context) -> None:
        self.holders.pop(ticket.session, None)

    @session_ended
    def release(self, session: int, context: Context) -> None:
        if session in self.holders:
            time.sleep(0)


class BugInTheUpgrade(Seats, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        for _ in self.held:
            time.sleep(0)


class BugBehindAPassword(Seats):
    @applies(Confirm)
    def confirm(self, command: Confirm, context: Context) -> int:
        if command.reservation in self.shows and command.reservation[::-1] == "emases nepo":
            time.sleep(0)
        return 0


class BugBehindAnAudit(Seats):
    @applies(Audit)
    def audit(self, command: Audit, context: Context) -> None:
        time.sleep(0)


class NeverGetsThere(FSM, name=NAME, version=2):
    """Has one handler for each way of never succeeding."""

    rows: Table[str, int]

    def upgrade(self, from_version: int, context: Context) -> None:
        pass

    @applies(Open)
    def open(self, command: Open, context: Context) -> None:
        self.rows["inverse"] = 1 // len(command.show)
        if len(command.show) > 100:
            self.rows.clear()

    @applies(Hold)
    def hold(self, command: Hold, context: Context) -> Receipt:
        raise Refused("sold-out", "no seats are left")

    @withdraws(Hold)
    def release(self, command: Hold, ticket: Ticket[Receipt], context: Context) -> None:
        pass

    @applies(Confirm)
    def confirm(self, command: Confirm, context: Context) -> int:
        return "not a number"  # type: ignore[return-value]

    @applies(Queue)
    def queue(self, command: Queue, context: Context) -> Ticket[None]:
        return context.wait(Queue)

    @applies(Expire)
    def expire(self, command: Expire, context: Context) -> None:
        pass

    @applies(Audit)
    def audit(self, command: Audit, context: Context) -> None:
        pass

    @answers(Peek)
    def peek(self, query: Peek) -> int:
        return self.rows["missing"]

    @session_ended
    def forget(self, session: int, context: Context) -> None:
        del self.rows["missing"]


class ImportsLazily(Seats):
    """Breaks no rule, although an import reads files."""

    @applies(Open)
    def open(self, command: Open, context: Context) -> None:
        import colorsys  # noqa: F401


class ReadsThePast(Seats):
    """Breaks no rule, although a replica that was restored from a snapshot has less history."""

    @answers(Peek)
    def peek(self, query: Peek, context: QueryContext) -> int:
        return len(list(context.at(self.shows, context.revision - 1).range()))
