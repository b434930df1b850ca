"""Provides a plugin that stores rows and grants holds, and helpers that read the quota's effect on it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tauraft.errors import QuotaExceeded
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies, withdraws
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import KIB
from tauraft.protocol.system import Transaction
from tests.primitives.harness import SECOND_NS, Harness, SessionOf

NAME = "test.store"


@dataclass(frozen=True, slots=True)
class Store(Command[None], fsm=NAME):
    name: str
    size: int
    after_s: int = 0
    fails: bool = False


@dataclass(frozen=True, slots=True)
class Hold(Command[None], fsm=NAME):
    name: str
    size: int


@dataclass(frozen=True, slots=True)
class Wait(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class HandOver(Command[None], fsm=NAME):
    pass


class Things(FSM, name=NAME, version=1):
    things: Table[str, tuple[bytes, ...]]
    waiters: Table[int, Ticket[None]]

    @applies(Store)
    def store(self, command: Store, context: Context) -> None:
        if command.after_s:
            context.schedule("later", context.now_ns + command.after_s * SECOND_NS, Store(command.name, command.size))
            return
        self.things[command.name] = (bytes(command.size), *[b"x"] * 20)
        for ticket in self.waiters.values():
            context.answer(ticket, None)
        if command.fails:
            raise ValueError("as asked")

    @applies(Hold, uses_reserve=True)
    def hold(self, command: Hold, context: Context) -> None:
        self.things[command.name] = (bytes(command.size),)

    @applies(Wait, uses_reserve=True)
    def wait(self, command: Wait, context: Context) -> Ticket[None]:
        ticket = self.waiters[context.revision] = context.wait(Wait)
        return ticket

    @withdraws(Wait)
    def withdraw(self, command: Wait, ticket: Ticket[None], context: Context) -> None:
        self.waiters.pop(ticket.revision, None)
        self.things["withdrawn"] = ()

    @applies(HandOver, uses_reserve=True)
    def hand_over(self, command: HandOver, context: Context) -> None:
        self.things["granted"] = (bytes(2 * KIB),)
        for ticket in self.waiters.values():
            context.answer(ticket, None)


def used(replica: Harness) -> int:
    return replica.machine.tables.size_bytes()


def is_refused(session: SessionOf, command: Command[Any]) -> bool:
    try:
        _ = session.run(command).value
    except QuotaExceeded:
        return True
    return False


def transaction(*parts: Command[Any]) -> Transaction:
    return Transaction(tuple(map(encode_message, parts)))
