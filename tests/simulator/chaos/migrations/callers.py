"""Provides the callers of the ledger, and the checks that its migrations lose and repeat nothing (SAFETY 63 to 66).

Deposits go into the workload's history, so the check of linearizability finds one that was lost or applied twice. They
are sent directly, in transactions, and through gateways. This module checks the timers, the desk and the indexes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import trio

from tauraft import errors
from tauraft.fsm import FSM
from tauraft.fsm.declarations.attributes import declared_indexes, own_indexes
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import Machine
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.kv.transaction import Transaction
from tests.simulator.chaos.checkers.exclusion import OneChecks
from tests.simulator.chaos.holders import DetachedCaller
from tests.simulator.chaos.migrations.ledger import NAME, Balance, Deposit, Label, Leave, Remind, Take
from tests.simulator.chaos.workload import Workload

ACCOUNTS: Final = tuple(f"account-{number}" for number in range(10))
PAIRED: Final = "account-paired"  # each deposit to it is in a transaction that adds the same amount to a counter
SETTLE_S: Final = 120.0  # a trial that came too early is repeated after a wait, and several migrations may follow


class LedgerCallers:
    """The callers of one cluster's ledger. A restored cluster gets new ones."""

    def __init__(self, workload: Workload) -> None:
        self._workload, self._world = workload, workload.world
        self._desk = OneChecks()
        self._reminders: set[str] = set()  # the acknowledged ones

    def start(self, nursery: trio.Nursery, fork: Callable[[], Random]) -> None:
        workload = self._workload
        for _ in range(2):
            nursery.start_soon(workload.employ, self._use_accounts, fork())
            nursery.start_soon(workload.repeat, partial(self._use_desk, fork()), True)
        nursery.start_soon(workload.repeat, _GatewayCaller(workload, fork(), self._desk).use_one_session)

    async def open_accounts(self) -> None:
        """Give the migrations rows to convert, unless a backup has brought them."""
        if set(ACCOUNTS) <= set(self._workload.history.named_keys()):
            return
        async with self._world.client() as client:
            await client.opened()
            for amount, account in enumerate(ACCOUNTS, 1):
                await self._note(client, account, amount, client.submit(Deposit(account, amount)))

    async def _note(
        self, client: SimulatedClient, account: str, amount: int, act: Awaitable[Any], read: Callable[[Any], Any] = int
    ) -> None:
        await self._workload.note(client.name, "add", account, amount, act, read)

    async def _use_accounts(self, client: SimulatedClient, random: Random) -> None:
        for number in count():
            if self._workload.is_over or client.is_lost:
                return
            account, amount = random.choice(ACCOUNTS), random.randrange(1, 1 << 30)
            timeout_s = random.choice((0.5, 2, 20))  # some callers give up during the pause, and others outlast it
            match random.choice(("deposit", "deposit", "transaction", "balance", "label", "remind", "remind")):
                case "deposit":
                    await self._note(client, account, amount, client.submit(Deposit(account, amount), timeout_s))
                case "transaction":
                    both = Transaction((), [Add(PAIRED, amount), Deposit(PAIRED, amount)])
                    act = client.submit(both.command, timeout_s)
                    await self._note(client, PAIRED, amount, act, partial(_common_result, both))
                case "balance":
                    await self._read(client, account, timeout_s)
                case "label":
                    with suppress(errors.TauraftError):
                        await client.submit(Label(account, random.choice("ab")), timeout_s)
                case _:
                    name = f"{client.name}/{number}"
                    with suppress(errors.TauraftError):
                        await client.submit(Remind(name, random.randrange(6 * SECOND_NS)), timeout_s)
                        self._reminders.add(name)
            await trio.sleep(random.uniform(0, 1.5))

    async def _read(self, client: SimulatedClient, account: str, timeout_s: float) -> None:
        act = client.query(Balance(account), timeout_s)
        await self._workload.note(client.name, "get", account, None, act, lambda balance: balance)

    async def _use_desk(self, random: Random) -> None:
        """Take the desk a few times, and then crash. The session is short, so that it often ends during a pause."""
        is_idle = self._workload.is_idle  # then few entries are wanted, because the spell may last for half a minute
        async with self._world.client(ttl_s=10 if is_idle else 3) as client:
            with client.life:
                await client.opened()
                while not self._workload.is_over and not client.is_lost and is_idle == self._workload.is_idle:
                    timeout_s, has_ended = 20 if is_idle else random.choice((1, 5, 20)), trio.Event()
                    with suppress(errors.TauraftError):
                        token = await client.submit(Take(), timeout_s, waits=True)
                        self._desk.acquired(token, partial(_still_holds, client, has_ended))
                        await trio.sleep(random.uniform(0, 2))
                        has_ended.set()
                        if random.random() < 0.25 or not await _has_left(client, token):
                            break
                    await trio.sleep(random.uniform(0.1, 1))

    def observe(self) -> None:
        """Check the ledger's tables on each replica."""
        for machine in self._machines():
            ledger: Any = machine.state.fsms[NAME]
            check_indexes(ledger)
            if repeated := [name for name, rings in ledger.rings.items() if rings > 1]:
                raise AssertionError(f"the timers of {repeated} have fired more than once")
            if "total" in ledger.table_hints:
                total, balances = ledger.total.get(None, 0), sum(one.balance for one in ledger.accounts.values())
                if total != balances:
                    raise AssertionError(f"the ledger's total is {total}, but its accounts add up to {balances}")
            if machine.hold_off.ends_ns and any(machine.sessions.get(one.session) for one in ledger.line.values()):
                raise AssertionError("a session has got into the line for the desk during the hold-off")

    def _machines(self) -> list[Machine]:
        replicas = [node.replica for node in self._world.nodes if node.replica is not None]
        return [one.machine for one in replicas if not one.applying.is_loading and NAME in one.machine.state.fsms]

    async def judge(self) -> None:
        """Wait until the ledger has nothing left to do, and read every account. Call this when its callers have ended."""
        with trio.move_on_after(SETTLE_S):
            while self._unfinished():
                await trio.sleep(0.2)
        if unfinished := self._unfinished():
            raise AssertionError(f"{SETTLE_S:g} s after the last fault, {unfinished}")
        self.observe()
        ledger: Any = max(self._machines(), key=lambda machine: machine.applied_index).state.fsms[NAME]
        if lost := sorted(self._reminders - set(ledger.rings)):
            raise AssertionError(f"the acknowledged reminders {lost} are gone")
        async with self._world.client() as client:
            await client.opened()
            for account in (*ACCOUNTS, PAIRED):
                await self._read(client, account, SETTLE_S)

    def _unfinished(self) -> str:
        machines = self._machines()
        if not machines:
            return "no replica runs the ledger"
        installed = min(max(one[1] for one in machine.registry.supported() if one[0] == NAME) for machine in machines)
        machine = max(machines, key=lambda machine: machine.applied_index)
        ledger: Any = machine.state.fsms[NAME]
        if ledger.version < installed:
            return f"version {installed} of the ledger is not active: {machine.system.trials.get(NAME)}"
        if machine.state.paused or machine.system.postponed:
            return f"the ledger is still paused: {machine.system.migrations.get(NAME)}"
        if silent := [name for name, rings in ledger.rings.items() if not rings]:
            return f"the timers of {silent} have not fired"
        return f"the line for the desk still has {list(ledger.line.values())}" if ledger.line else ""


class _GatewayCaller(DetachedCaller):
    """Makes deposits through gateways, with and without its detached session, and takes the desk in that session."""

    def __init__(self, workload: Workload, random: Random, desk: OneChecks) -> None:
        super().__init__(workload, random)
        self._desk = desk

    async def _take_turn(self, session: str) -> None:
        random = self._random
        await self._keep_alive(session)
        account, amount = random.choice(ACCOUNTS), random.randrange(1, 1 << 30)
        act = self._deposit(Deposit(account, amount), random.choice((session, session, None)))
        await self._workload.note("gateway", "add", account, amount, act, int)
        await trio.sleep(random.uniform(0.5, 2))
        with suppress(errors.WaitTimeout):
            token = self._token = await self._submit(Take(), session, wait=random.choice((0, 1)))
            self._desk.acquired(
                token, lambda: self._token == token and self._clock.boottime_ns() < self._deadlines_ns[session]
            )
            await trio.sleep(random.uniform(0, 0.5))
            self._token = 0
            await self._submit(Leave(token), session)

    async def _deposit(self, command: Deposit, session: str | None) -> Any:
        try:
            return await self._submit(command, session)
        except errors.TauraftError as error:
            raise errors.Unavailable("an earlier attempt may have taken effect", outcome="unknown") from error


def check_indexes(fsm: FSM) -> None:
    """Raise unless each index of ``fsm`` equals one that is rebuilt from its table, and is unique if it should be."""
    for name, index in declared_indexes(fsm).items():
        values = {key: index.declared._value_of(key, row) for key, row in getattr(fsm, index.table).items()}
        rebuilt = sorted((value, key) for key, value in values.items() if value is not None)
        if (stored := list(own_indexes(fsm)[name].entries)) != rebuilt:
            raise AssertionError(f"the index {name} has the entries {stored}, but its table gives {rebuilt}")
        if index.is_unique and len(dict(rebuilt)) < len(rebuilt):
            raise AssertionError(f"the unique index {name} has a value twice: {rebuilt}")


def _still_holds(client: SimulatedClient, has_ended: trio.Event) -> bool:
    return not has_ended.is_set() and not client.is_past_deadline


async def _has_left(client: SimulatedClient, token: int) -> bool:
    try:
        await client.submit(Leave(token), 20)
    except errors.TauraftError:
        return False
    return True


def _common_result(both: Transaction, done: Any) -> int | str:
    """Return the sum that both parts of the transaction have reached, or a "torn" marker if they differ."""
    counted, balance = both.result_of(done).results
    return balance if counted == balance else f"torn: {counted}, {balance}"
