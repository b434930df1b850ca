"""A handler that raises leaves nothing in memory that only the garbage collector could free."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tauraft.errors import TooLarge
from tauraft.fsm import FSM, Command, Context, Ticket, applies, withdraws
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Transaction
from tests.primitives.harness import Harness

NAME = "test.failing"
LOCALS: list[weakref.ref[set[int]]] = []


@dataclass(frozen=True, slots=True)
class Fail(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Wait(Command[None], fsm=NAME):
    pass


def fail_with_a_local_variable() -> None:
    rows = {1, 2, 3}
    LOCALS.append(weakref.ref(rows))
    raise TooLarge("as asked")


class Failing(FSM, name=NAME, version=1):
    @applies(Fail)
    def fail(self, command: Fail, context: Context) -> None:
        fail_with_a_local_variable()

    @applies(Wait)
    def wait(self, command: Wait, context: Context) -> Ticket[None]:
        return context.wait(Wait)

    @withdraws(Wait)
    def withdraw(self, command: Wait, ticket: Ticket[None], context: Context) -> None:
        fail_with_a_local_variable()


@pytest.fixture(autouse=True)
def without_collections() -> Iterator[None]:
    LOCALS.clear()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("command", [Fail(), Transaction((encode_message(Fail()),))], ids=["alone", "transaction"])
def test_the_local_variables_of_a_failed_command_are_freed_at_once(command: Command[object]) -> None:
    Harness(Failing).open().run(command)
    assert [local() for local in LOCALS] == [None]


def test_the_local_variables_of_a_failed_withdrawal_are_freed_at_once() -> None:
    session = Harness(Failing).open()
    session.withdraw(session.run(Wait()))
    assert [local() for local in LOCALS] == [None]
