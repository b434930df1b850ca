"""``check_fsm`` runs the bundled messages that a handler uses, and checks the code after them."""

from __future__ import annotations

import time
from datetime import timedelta

import pytest

from tauraft.commands import Add, CheckHold, Delete, Enqueue, Get, Put
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.testing import FSMViolation, Scenario, check_fsm
from tauraft_primitives.locks.messages import Acquire


class Outbox(FSM, name="test.outbox"):
    @applies
    def send(self, context: Context) -> None:
        context.run(Enqueue("mails", b"hello"))
        context.run(Get("key"))
        time.sleep(0)


class LateOutbox(FSM, name="test.late_outbox"):
    @applies
    def plan(self, context: Context) -> None:
        context.schedule("put", timedelta(seconds=1), Put("key", b"value"))

    @applies
    def look(self, context: Context) -> None:
        if context.run(Get("key")) is not None:
            time.sleep(0)


class Fenced(FSM, name="test.fenced"):
    @applies
    def write(self, context: Context, token: int) -> None:
        context.run(CheckHold(token))
        time.sleep(0)


class Orders(FSM, name="test.orders"):
    placed: Table[int, bool]

    @applies
    def place(self, context: Context) -> int:
        self.placed[context.revision] = True
        return context.revision

    @applies
    def ship(self, context: Context, address: str) -> None:
        context.run(Enqueue("parcels", address.encode(), delay=5))
        context.run(Put("last", address.encode(), ttl=30))
        context.run(Delete("first"))

    @applies
    def count(self, context: Context) -> None:
        context.run(Add("orders"))


def test_a_mistake_after_bundled_messages_is_found_and_shortened() -> None:
    with pytest.raises(FSMViolation, match=r"^io: .*\n  session \d submits Outbox.send\(\)$"):
        check_fsm(Outbox, examples=1)


def test_a_timer_runs_a_bundled_command() -> None:
    def scenario(steps: Scenario) -> None:
        steps.submit(LateOutbox.plan())
        steps.advance(2)
        steps.submit(LateOutbox.look())

    with pytest.raises(FSMViolation, match=r"^io"):
        check_fsm(LateOutbox, examples=1, scenario=scenario)


def test_a_scenario_can_take_the_hold_that_a_handler_checks() -> None:
    def scenario(steps: Scenario) -> None:
        steps.submit(Fenced.write(steps.submit(Acquire("lock")).token))

    with pytest.raises(FSMViolation, match=r"^io"):
        check_fsm(Fenced, examples=1, scenario=scenario)


@pytest.mark.slow
def test_a_correct_plugin_passes_and_its_scenario_runs_once_with_the_same_revisions() -> None:
    ids = []

    def scenario(steps: Scenario) -> None:
        ids.append(steps.submit(Orders.place()))
        steps.submit(Orders.ship("home"))

    report = check_fsm(Orders, examples=3, scenario=scenario, unreached="raise")
    assert (ids, report.crashes, list(report.gaps())) == ([4], {}, [])
