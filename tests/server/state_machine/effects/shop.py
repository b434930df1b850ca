"""A third-party plugin with rows, waits, timers and a session's end."""

from dataclasses import dataclass
from datetime import timedelta
from uuid import uuid4

from tauraft.commands import Put
from tauraft.fsm import FSM, Command, Context, QueryContext, Table, Ticket, answers, applies, session_ended, withdraws

NAME = "acme.shop"


@dataclass(frozen=True)
class Page:
    views: int
    text: bytes
    seen_at: int


@dataclass(frozen=True)
class Borrow(Command[int], fsm=NAME):
    pass


class Shop(FSM, name=NAME):
    totals: Table[int, int]
    codes: Table[str, None]
    pages: Table[int, Page]
    line: Table[int, Ticket[int]]
    left: Table[int, None]

    @applies
    def add(self, context: Context, key: int, amount: int) -> int:
        self.totals[key] = self.totals.get(key, 0) + amount
        context.run(Put(f"total/{key}", b"%d" % self.totals[key]))
        return self.totals[key]

    @applies
    def clear(self, context: Context, key: int) -> None:
        del self.totals[key]

    @applies
    def add_later(self, context: Context, key: int, seconds: float) -> None:
        context.schedule(str(key), timedelta(seconds=seconds), Shop.add(key, 1), clock="cluster")

    @applies
    def new_code(self, context: Context) -> str:
        self.codes[code := uuid4().hex] = None
        return code

    @applies
    def publish(self, context: Context, key: int, text: bytes, copies: int = 1) -> None:
        for copy in range(copies):
            self.pages[key + copy] = Page(0, text, 0)

    @applies
    def view(self, context: Context, key: int) -> None:
        page = self.pages[key]
        self.pages[key] = Page(page.views + 1, page.text, context.revision)

    @applies(Borrow)
    def borrow(self, command: Borrow, context: Context) -> Ticket[int]:
        ticket = self.line[context.revision] = context.wait(Borrow)
        return ticket

    @withdraws(Borrow)
    def give_up(self, command: Borrow, ticket: Ticket[int], context: Context) -> None:
        self.line.pop(ticket.revision, None)

    @applies
    def lend(self, context: Context) -> None:
        if first := self.line.first():
            context.answer(self.line.pop(first[0]), context.revision)

    @session_ended
    def leave(self, session: int, context: Context) -> None:
        self.left[session] = None

    @answers
    def all_codes(self, context: QueryContext) -> list[str]:
        return list(self.codes)
