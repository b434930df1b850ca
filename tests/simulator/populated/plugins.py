"""The application's own state machines.

``acme.accounts`` has an index, a migration and recurring timers on both clocks. ``acme.letters`` sets a burst of timers,
and ``acme.pulse`` has one short timer, for which it must not get the blame for another plugin's burst.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

import trio

from tauraft.fsm import FSM, Command, Context, Index, Query, QueryContext, Table, answers, applies, migrates
from tauraft.limits import SECOND_NS
from tauraft.util.helper_threads import is_helper_thread

BILL_EVERY: Final = timedelta(seconds=120)
AUDIT_EVERY: Final = timedelta(seconds=180)
LETTER_S: Final = 0.003
# Handlers take no simulated time. This function makes the member that calls it busy for a number of seconds.
COMPUTE: Final = trio.lowlevel.RunVar[Callable[[float], None]]("compute")


@dataclass(frozen=True)
class Open(Command[None], fsm="acme.accounts"):
    id: int


@dataclass(frozen=True)
class Bill(Command[None], fsm="acme.accounts"):
    id: int


@dataclass(frozen=True)
class Audit(Command[None], fsm="acme.accounts"):
    id: int


@dataclass(frozen=True)
class Pay(Command[None], fsm="acme.accounts"):
    id: int


@dataclass(frozen=True)
class Totals:
    payments: int
    oldest_bill_s: int  # on the cluster's clock
    oldest_audit_at_s: int  # on the wall clock
    most_audits: int  # of one account


@dataclass(frozen=True)
class GetTotals(Query[Totals], fsm="acme.accounts"):
    pass


@dataclass(frozen=True)
class Dues:
    payments: int
    billed_ns: int
    audited_at_s: int
    audits: int


@dataclass(frozen=True)
class AccountV1:
    plan: str
    dues: Dues


@dataclass(frozen=True)
class Account:
    plans: tuple[str, ...]
    dues: Dues


class _Handlers:
    """The handlers that both versions share. Each version has the table ``accounts`` and the method ``new``."""

    @applies(Open)
    def open(self, command: Open, context: Context) -> None:
        dues = Dues(0, context.now_ns, context.wall_ns // SECOND_NS, 0)
        self.accounts[command.id] = self.new(f"plan-{command.id % 7}", dues)
        share = (command.id * 37 % 1000) / 1000
        context.schedule(f"bill/{command.id}", BILL_EVERY * share, Bill(command.id))
        context.schedule(f"audit/{command.id}", context.wall_time + AUDIT_EVERY * share, Audit(command.id))

    @applies(Bill)
    def bill(self, command: Bill, context: Context) -> None:
        self._change(command.id, billed_ns=context.now_ns)
        context.schedule(f"bill/{command.id}", BILL_EVERY, command)

    @applies(Audit)
    def audit(self, command: Audit, context: Context) -> None:
        audits = self.accounts[command.id].dues.audits + 1
        self._change(command.id, audited_at_s=context.wall_ns // SECOND_NS, audits=audits)
        context.schedule(f"audit/{command.id}", context.wall_time + AUDIT_EVERY, command)

    @applies(Pay)
    def pay(self, command: Pay, context: Context) -> None:
        self._change(command.id, payments=self.accounts[command.id].dues.payments + 1)

    @answers(GetTotals)
    def totals(self, query: GetTotals, context: QueryContext) -> Totals:
        dues = [account.dues for account in self.accounts.values()]
        return Totals(
            sum(one.payments for one in dues),
            (context.now_ns - min(one.billed_ns for one in dues)) // SECOND_NS,
            min(one.audited_at_s for one in dues),
            max(one.audits for one in dues),
        )

    def _change(self, id: int, **fields: int) -> None:
        account = self.accounts[id]
        self.accounts[id] = replace(account, dues=replace(account.dues, **fields))


class AccountsV1(_Handlers, FSM, name="acme.accounts"):
    accounts: Table[int, AccountV1]
    by_plan: Index[str, int, AccountV1] = Index("accounts", lambda account: account.plan)

    def new(self, plan: str, dues: Dues) -> AccountV1:
        return AccountV1(plan, dues)


class Accounts(_Handlers, FSM, name="acme.accounts", version=2):
    accounts: Table[int, Account]
    by_first_plan: Index[str, int, Account] = Index("accounts", lambda account: account.plans[0])

    def new(self, plan: str, dues: Dues) -> Account:
        return Account((plan,), dues)

    @migrates(AccountsV1, "accounts")
    def list_plans(self, id: int, old: AccountV1, context: QueryContext) -> tuple[int, Account]:
        return id, Account((old.plan,), old.dues)


class Letters(FSM, name="acme.letters"):
    counts: Table[str, int]

    @applies
    def plan(self, context: Context, count: int) -> None:
        self.counts["unsent"] = count
        for number in range(count):
            context.schedule(str(number), context.wall_time + timedelta(seconds=1), Letters.send())

    @applies
    def send(self, context: Context) -> None:
        if not is_helper_thread():  # in which a leader makes the first call, and from which trio cannot be reached
            COMPUTE.get()(LETTER_S)
        self.counts["unsent"] -= 1

    @answers
    def unsent(self) -> int:
        return self.counts.get("unsent", 0)


class Pulse(FSM, name="acme.pulse"):
    @applies
    def beat(self, context: Context) -> None:
        context.schedule("beat", timedelta(seconds=1), Pulse.beat())

    @applies
    def ping(self, context: Context) -> None:
        pass


FIRST_RELEASE: Final = (AccountsV1, Letters, Pulse)
SECOND_RELEASE: Final = (*FIRST_RELEASE, Accounts)
