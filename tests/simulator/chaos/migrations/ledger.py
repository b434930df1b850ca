"""Provides a plugin in four versions, which has indexed accounts, timers, and a desk that one session holds at a time.

Each upgrade is of another kind. Version 2 moves rows to an indexed table, and converts the rows that hold tickets.
Version 3 changes the keys, and sums up a total. Version 4 adds a field, and indexes a table that stays as it is.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from tauraft.fsm import (
    FSM,
    Command,
    Context,
    Index,
    Query,
    QueryContext,
    Table,
    Ticket,
    answers,
    applies,
    migrates,
    session_ended,
    withdraws,
)
from tauraft.fsm.holds import IssuesTokens
from tauraft.records import dataclass

NAME: Final = "simulator.ledger"


@dataclass(frozen=True, slots=True)
class Deposit(Command[int], fsm=NAME):
    """Adds ``amount`` to an account, and returns the new balance."""

    account: str
    amount: int


@dataclass(frozen=True, slots=True)
class Label(Command[None], fsm=NAME):
    """Gives an account a label, unless another account has it. Version 1 has no labels, and does nothing."""

    account: str
    label: str


@dataclass(frozen=True, slots=True)
class Balance(Query[int | None], fsm=NAME):
    account: str


@dataclass(frozen=True, slots=True)
class Remind(Command[None], fsm=NAME):
    name: str
    after_ns: int


@dataclass(frozen=True, slots=True)
class Ring(Command[None], fsm=NAME, by_timer=True):
    name: str


@dataclass(frozen=True, slots=True)
class Take(Command[int], fsm=NAME):
    """Waits for the desk, and returns a fencing token."""


@dataclass(frozen=True, slots=True)
class Leave(Command[None], fsm=NAME):
    token: int


@dataclass(frozen=True, slots=True)
class Place:
    session: int
    ticket: Ticket[int]


@dataclass(frozen=True, slots=True)
class Account:
    balance: int
    label: str


@dataclass(frozen=True, slots=True)
class NotedAccount:
    balance: int
    label: str
    note: str = ""


def _if_odd(account: Account | NotedAccount) -> int | None:
    return account.balance if account.balance % 2 else None


if TYPE_CHECKING:
    _Mixin = FSM  # the types of the decorators accept only methods of a state machine
else:
    _Mixin = object


class Common(IssuesTokens, _Mixin):
    """The reminders and the desk. Each version declares ``line``, whose first row holds the desk."""

    rings: Table[str, int]  # how often each reminder has rung
    if TYPE_CHECKING:
        line: Table[int, Any]

    @applies(Remind)
    def remind(self, command: Remind, context: Context) -> None:
        self.rings[command.name] = 0
        context.schedule(command.name, context.now_ns + command.after_ns, Ring(command.name))

    @applies(Ring)
    def ring(self, command: Ring, context: Context) -> None:
        self.rings[command.name] += 1

    @applies(Take)
    def take(self, command: Take, context: Context) -> Any:
        ticket = context.wait(Take)
        self.line[ticket.revision] = self.place_of(ticket)
        if len(self.line) == 1:
            context.answer(ticket, ticket.revision)
        return ticket

    @applies(Leave)
    def leave(self, command: Leave, context: Context) -> None:
        self._remove(command.token, context)

    @withdraws(Take)
    def withdraw(self, command: Take, ticket: Ticket[int], context: Context) -> None:
        self._remove(ticket.revision, context)

    @session_ended
    def release(self, session: int, context: Context) -> None:
        for token in [token for token, place in self.line.items() if place.session == session]:
            self._remove(token, context)

    def _remove(self, token: int, context: Context) -> None:
        was_held = self.is_held(token)
        self.line.pop(token, None)
        if was_held and (first := self.line.first()):
            context.answer(getattr(first[1], "ticket", first[1]), first[0])

    def is_held(self, token: int) -> bool:
        return next(iter(self.line), None) == token

    def place_of(self, ticket: Ticket[int]) -> Any:
        return Place(ticket.session, ticket)


class Ledger1(Common, FSM, name=NAME):
    sums: Table[str, int]
    line: Table[int, Ticket[int]]

    @applies(Deposit)
    def deposit(self, command: Deposit, context: Context) -> int:
        balance = self.sums[command.account] = self.sums.get(command.account, 0) + command.amount
        return balance

    @applies(Label)
    def label(self, command: Label, context: Context) -> None:
        pass

    @answers(Balance)
    def balance(self, query: Balance) -> int | None:
        return self.sums.get(query.account)

    def place_of(self, ticket: Ticket[int]) -> Any:
        return ticket


class Accounts(Common):
    """The handlers of the versions that have ``accounts``. None of those inherits from another, so each can be alone."""

    line: Table[int, Place]
    if TYPE_CHECKING:
        accounts: Table[Any, Any]
        total: Table[None, int]

    @applies(Deposit)
    def deposit(self, command: Deposit, context: Context) -> int:
        key = self.key_of(command.account)
        account = self.accounts.get(key) or self.table_hints["accounts"][1](0, command.account)
        self.accounts[key] = replace(account, balance=account.balance + command.amount)
        if "total" in self.table_hints:
            self.total[None] = self.total.get(None, 0) + command.amount
        return int(account.balance + command.amount)

    @applies(Label)
    def label(self, command: Label, context: Context) -> None:
        key = self.key_of(command.account)
        if key in self.accounts:
            self.accounts[key] = replace(self.accounts[key], label=command.label)

    @answers(Balance)
    def balance(self, query: Balance) -> int | None:
        account = self.accounts.get(self.key_of(query.account))
        return None if account is None else account.balance

    def key_of(self, account: str) -> Any:
        return len(account), account[::-1]


class Ledger2(Accounts, FSM, name=NAME, version=2):
    accounts: Table[str, Account]
    by_label: Index[str, str, Account] = Index("accounts", lambda account: account.label, unique=True)
    odd: Index[int, str, Account] = Index("accounts", _if_odd)

    @migrates(Ledger1, "sums", into="accounts")
    def open_account(self, name: str, balance: int, context: QueryContext) -> tuple[str, Account]:
        return name, Account(balance, name)

    @migrates(Ledger1, "line")
    def keep_place(self, token: int, ticket: Ticket[int], context: QueryContext) -> tuple[int, Place]:
        return token, self.place_of(ticket)

    def key_of(self, account: str) -> Any:
        return account


class Ledger3(Accounts, FSM, name=NAME, version=3):
    accounts: Table[tuple[int, str], Account]
    total: Table[None, int]
    by_label: Index[str, tuple[int, str], Account] = Index("accounts", lambda account: account.label, unique=True)
    odd: Index[int, tuple[int, str], Account] = Index("accounts", _if_odd)

    @migrates(Ledger2, "accounts")
    def change_key(self, name: str, account: Account, context: QueryContext) -> tuple[tuple[int, str], Account]:
        self.total[None] = self.total.get(None, 0) + account.balance
        return self.key_of(name), account


class Ledger4(Accounts, FSM, name=NAME, version=4):
    accounts: Table[tuple[int, str], NotedAccount]
    total: Table[None, int]
    by_label: Index[str, tuple[int, str], NotedAccount] = Index("accounts", lambda one: one.label, unique=True)
    odd: Index[int, tuple[int, str], NotedAccount] = Index("accounts", _if_odd)
    by_session: Index[int, int, Place] = Index("line", lambda place: place.session)


VERSIONS: Final = (Ledger1, Ledger2, Ledger3, Ledger4)
