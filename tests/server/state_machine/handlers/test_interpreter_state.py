"""Tests that the state and version of the interpreter do not decide what a plugin's handler computes (SAFETY 53)."""

from __future__ import annotations

import decimal
import inspect
import sys
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies
from tauraft.fsm.codecs.payloads import encode_message
from tests.deep_stack import below
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed

NAME = "test.interpreter"
Nested = tuple[tuple[tuple[tuple[int]]]]  # decoding this needs more stack than the rest of a command does
NESTED: Nested = ((((1,),),),)


@dataclass(frozen=True, slots=True)
class Divide(Command[Decimal], fsm=NAME):
    divisor: int
    frames: int = 0


@dataclass(frozen=True, slots=True)
class SetPrecision(Command[None], fsm=NAME):
    digits: int


@dataclass(frozen=True, slots=True)
class Draw(Command[str], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Wait(Command[None], fsm=NAME):
    nested: Nested


@dataclass(frozen=True, slots=True)
class Ignore(Command[None], fsm=NAME):
    nested: Nested


@dataclass(frozen=True, slots=True)
class Descend(Command[None], fsm=NAME):
    frames: int
    then: Literal["refuse", "run", "answer"]


class Probe(FSM, name=NAME, version=1):
    tickets: Table[int, Ticket[None]]

    @applies(Divide)
    def divide(self, command: Divide, context: Context) -> Decimal:
        return below(command.frames, lambda: Decimal(2) / command.divisor)

    @applies(SetPrecision)
    def set_precision(self, command: SetPrecision, context: Context) -> None:
        decimal.getcontext().prec = command.digits

    @applies(Draw)
    def draw(self, command: Draw, context: Context) -> str:
        random, cards = context.random, list(range(6))
        random.shuffle(cards)
        numbers = random.random(), random.uniform(1, 3), random.randrange(10**20), random.randint(1, 6)
        chosen = random.choice("abcdef"), random.sample(range(100), 3), random.choices("abc", [1, 2, 3], k=3)
        return f"{cards} {numbers} {chosen} {random.getrandbits(70)} {random.randbytes(4).hex()}"

    @applies(Wait)
    def wait(self, command: Wait, context: Context) -> Ticket[None]:
        self.tickets[0] = context.wait(Wait)
        return self.tickets[0]

    @applies(Ignore)
    def ignore(self, command: Ignore, context: Context) -> None:
        pass

    @applies(Descend)
    def descend(self, command: Descend, context: Context) -> None:
        part, ticket = encode_message(Ignore(NESTED)), self.tickets[0]
        if command.then == "run":
            below(command.frames, lambda: context.run(part))
        elif command.then == "answer":
            below(command.frames, lambda: context.answer(ticket, None))
        else:
            try:
                below(command.frames, int)
            except Exception:
                raise Refused("invalid") from None


TWO_THIRDS = "0.6666666666666666666666666667"


@pytest.mark.parametrize(("level", "expected"), [(3, "0.666"), (4, TWO_THIRDS)])
def test_the_threads_decimal_context_decides_a_result_only_below_level_4(level: int, expected: str) -> None:
    with decimal.localcontext(prec=3, rounding=decimal.ROUND_DOWN) as own:
        assert str(Harness(Probe, level=level).open().run(Divide(3)).value) == expected
        assert decimal.getcontext() is own


def test_a_handlers_change_to_the_decimal_context_ends_with_its_command() -> None:
    with decimal.localcontext():
        session = Harness(Probe).open()
        session.run(SetPrecision(3))
        assert str(session.run(Divide(3)).value) == TWO_THIRDS


def test_a_handler_that_is_run_again_in_a_new_thread_ignores_the_default_decimal_context(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    decimal.getcontext()  # this thread must not copy the changed defaults
    monkeypatch.setattr(decimal.DefaultContext, "prec", 3)
    session, half = Harness(Probe).open(), sys.getrecursionlimit() // 2
    assert str(below(half, lambda: session.run(Divide(3, half))).value) == TWO_THIRDS


@pytest.mark.slow
@pytest.mark.dependency_internals
@pytest.mark.parametrize("then", ["answer", "refuse", "run"])
@pytest.mark.parametrize("level", [7, 8])  # they decode a waiting command differently
def test_a_converted_recursion_error_gives_the_same_result_at_any_stack_depth(
    level: int, then: Literal["refuse", "run", "answer"]
) -> None:
    frames, results = sys.getrecursionlimit() - len(inspect.stack(0)) - 50, set()
    for callers in range(60):  # the stack overflows at each step of the handler's last action in turn
        replica = Harness(Probe, level=level)
        session = replica.open()
        waiting = session.run(Wait(NESTED))
        reply = below(callers, lambda: session.run(Descend(frames, then)))  # noqa: B023 - called at once
        results.add((reply.outcome, waiting.outcome, replica.machine.fingerprint()))
    assert len(results) == 1


def test_context_random_gives_the_same_values_on_every_python() -> None:
    """Python promises this only for ``random()``. If this test fails, the context needs its own copy of the method."""
    assert Harness(Probe, level=3).open().run(Draw()).value == (
        "[3, 5, 4, 0, 2, 1] (0.4788783949238976, 1.1802004883664114, 81195022980410948883, 3) "
        "('a', [28, 66, 68], ['b', 'c', 'c']) 1110759634250418359776 090b6fed"
    )
