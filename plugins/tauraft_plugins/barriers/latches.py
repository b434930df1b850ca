"""The state machine for latches. A latch counts down to zero once, and is open from then on.

A latch belongs to no session, so a process's countdowns still count after it exits. An open latch keeps its row until
it is reset. A latch with no countdowns and no waiters is deleted.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from tauraft.errors import Mismatch
from tauraft.fsm import FSM, Context, Table, Ticket, answers, applies, withdraws
from tauraft.fsm.holds import WouldWait
from tauraft.fsm.wording import worded
from tauraft_plugins.barriers.waiting import Waiter, broken
from tauraft_primitives.barriers.messages import (
    LATCHES,
    AskLatch,
    AwaitLatch,
    CountDown,
    LatchInfo,
    LatchRow,
    ResetLatch,
)


class Latches(FSM, name=LATCHES, version=1):
    teardown: ClassVar[int] = 40
    sql_views: ClassVar[Mapping[str, str]] = {
        "latches": 'SELECT key AS name, "count", "left" FROM tauraft_latches_latches'
    }
    latches: Table[str, LatchRow]
    waiters: Table[tuple[str, int], Waiter]  # (name, revision)

    @applies(CountDown)
    def count_down(self, command: CountDown, context: Context) -> int:
        latch = self._latch(command.name, command.count)
        left = max(0, latch.left - command.n)
        self.latches[command.name] = replace(latch, left=left)
        if left == 0:
            for key, waiter in list(self.waiters.under(command.name)):
                del self.waiters[key]
                context.answer(waiter.ticket, None)
        return left

    @applies(AwaitLatch, uses_reserve=True)
    def wait(self, command: AwaitLatch, context: Context) -> Ticket[None] | None:
        latch = self._latch(command.name, command.count)
        if latch.left == 0:
            return None
        if command.patience == 0:
            raise WouldWait(
                "would-wait",
                worded(t"the latch needs {latch.left} more countdowns to open, and this call does not wait"),
            )
        ticket = context.wait(AwaitLatch)
        self.latches[command.name] = latch
        self.waiters[command.name, ticket.revision] = Waiter(ticket, replace(command.who, session=ticket.session))
        return ticket

    @withdraws(AwaitLatch)
    def withdraw(self, command: AwaitLatch, ticket: Ticket[None], context: Context) -> None:
        if self.waiters.pop((command.name, ticket.revision), None) is None:
            return
        latch = self.latches[command.name]
        if latch.left == latch.count and next(self.waiters.under(command.name), None) is None:
            del self.latches[command.name]

    @applies(ResetLatch)
    def reset(self, command: ResetLatch, context: Context) -> bool:
        for key, waiter in list(self.waiters.under(command.name)):
            del self.waiters[key]
            context.answer(waiter.ticket, broken(command.name, None))
        return self.latches.pop(command.name, None) is not None

    @answers(AskLatch)
    def info(self, query: AskLatch) -> LatchInfo | None:
        latch = self.latches.get(query.name)
        if latch is None:
            return None
        waiters = tuple(waiter.owner for _, waiter in self.waiters.under(query.name))
        return LatchInfo(query.name, latch.count, latch.left, waiters)

    def _latch(self, name: str, count: int) -> LatchRow:
        latch = self.latches.get(name) or LatchRow(count, count)
        if latch.count != count:
            raise Mismatch(
                worded(
                    t"the latch {name!r} exists with a count of {latch.count}, but this call passed {count}; pass the "
                    t"same count, or reset the latch"
                )
            )
        return latch
