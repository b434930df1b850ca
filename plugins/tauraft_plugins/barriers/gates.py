"""The state machine for gates. A gate is open if it has a row, and closed otherwise.

Opening a gate wakes all its waiters in one commit. A gate belongs to no session, so it stays open after the process
that opened it exits.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from tauraft.fsm import FSM, Context, Table, Ticket, answers, applies, withdraws
from tauraft.fsm.holds import WouldWait
from tauraft.fsm.wording import worded
from tauraft_plugins.barriers.waiting import Waiter
from tauraft_primitives.barriers.messages import GATES, AskGate, CloseGate, GateInfo, OpenGate, PassGate


class Gates(FSM, name=GATES, version=1):
    teardown: ClassVar[int] = 40
    sql_views: ClassVar[Mapping[str, str]] = {"gates": "SELECT key AS name, value AS opened FROM tauraft_gates_open"}
    open: Table[str, int]  # name -> the revision at which the gate was opened
    waiters: Table[tuple[str, int], Waiter]  # (name, revision)

    @applies(OpenGate)
    def open_(self, command: OpenGate, context: Context) -> None:
        if command.name in self.open:
            return
        self.open[command.name] = context.revision
        for key, waiter in list(self.waiters.under(command.name)):
            del self.waiters[key]
            context.answer(waiter.ticket, None)

    @applies(CloseGate)
    def close(self, command: CloseGate, context: Context) -> None:
        self.open.pop(command.name, None)

    @applies(PassGate, uses_reserve=True)
    def pass_(self, command: PassGate, context: Context) -> Ticket[None] | None:
        if command.name in self.open:
            return None
        if command.patience == 0:
            raise WouldWait("would-wait", worded(t"the gate is closed, and this call does not wait"))
        ticket = context.wait(PassGate)
        self.waiters[command.name, ticket.revision] = Waiter(ticket, replace(command.who, session=ticket.session))
        return ticket

    @withdraws(PassGate)
    def withdraw(self, command: PassGate, ticket: Ticket[None], context: Context) -> None:
        self.waiters.pop((command.name, ticket.revision), None)

    @answers(AskGate)
    def info(self, query: AskGate) -> GateInfo:
        waiters = tuple(waiter.owner for _, waiter in self.waiters.under(query.name))
        return GateInfo(query.name, query.name in self.open, waiters)
