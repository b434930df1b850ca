"""Tests which commands may be sent behind unanswered background commands. Covers: SAFETY 82."""

from __future__ import annotations

from tauraft.client.order import MAX_AHEAD, Order
from tauraft.client.waiters import NEVER, Step, Submission
from tauraft.fsm.packing import pack_bytes
from tauraft.protocol.order import BACKGROUND_NS


def below_level_5() -> Order:
    order = Order(lambda: 0)
    order.answered(0, None)
    return order


def submit(order: Order, payload: bytes) -> Submission:
    command = Submission(payload, False, BACKGROUND_NS, NEVER, None)
    command.after = order.newest
    order.add(command)
    if order.may_send(command) or order.join_if_repeated(command):
        command.step = Step.SENT
    return command


def test_a_command_waits_for_all_repetitions_after_the_level_has_risen() -> None:
    order = below_level_5()
    repetitions = [submit(order, b"same") for _ in range(3)]
    order.answered(0, pack_bytes(True))
    later = submit(order, b"other")
    for command in reversed(repetitions):
        assert not order.may_send(later)
        order.remove(command)
    assert order.may_send(later)


def test_the_repetitions_in_flight_are_limited() -> None:
    order = below_level_5()
    assert sum(submit(order, b"same").step is Step.SENT for _ in range(2 * MAX_AHEAD)) == MAX_AHEAD + 1
