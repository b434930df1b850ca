"""An exception in a plugin rolls back the command and is reported to the caller, identically on every replica."""

from __future__ import annotations

import ctypes
import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from tauraft.errors import CommandFailed, InvalidCommand, Refused
from tauraft.fsm import FSM, Command, Context, Query, Table, Ticket, answers, applies, session_ended, withdraws
from tauraft.protocol.system import Activate
from tauraft.testing import MemoryCluster
from tests.deep_stack import below
from tests.primitives.harness import Harness

NAME = "test.clumsy"


@dataclass(frozen=True, slots=True)
class Raise(Command[int], fsm=NAME):
    how: str


@dataclass(frozen=True, slots=True)
class Soon(Command[None], fsm=NAME):
    """Schedules a timer that raises an exception one second later."""

    how: str


@dataclass(frozen=True, slots=True)
class Stay(Command[int], fsm=NAME):
    """Waits indefinitely. Withdrawing the command or ending its session raises an exception."""

    how: str


@dataclass(frozen=True, slots=True)
class Descend(Command[int], fsm=NAME):
    """Writes a row at each level of a recursion."""

    levels: int


@dataclass(frozen=True, slots=True)
class Rows(Query[int], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Leave(Query[int], fsm=NAME):
    pass


class Unspeakable(Exception):
    def __str__(self) -> str:
        raise OSError("no words")

    __repr__ = __str__


class Sly(Refused):
    wire_attributes = ("secret",)

    @property
    def secret(self) -> int:
        raise KeyError("secret")


def recurse() -> int:
    return recurse() + 1


RAISED: dict[str, Callable[[], BaseException]] = {
    "permission": lambda: PermissionError(13, "somebody else's"),
    "timeout": TimeoutError,
    "exit": lambda: SystemExit(3),
    "interrupt": KeyboardInterrupt,
    "generator": GeneratorExit,
    "group": lambda: BaseExceptionGroup("two", [SystemExit(1), KeyboardInterrupt()]),
    "unspeakable": Unspeakable,
    "sly": lambda: Sly("no", "not today"),
}
EVERYTHING = [*RAISED, "recursion"]


class Clumsy(FSM, name=NAME, version=1):
    rows: Table[int, int]
    how: Table[int, str]

    def _do(self, how: str, context: Context) -> int:
        self.rows[context.revision] = 1
        context.schedule("later", context.now_ns + 1, Raise("never"))
        context.new_revision()
        if how == "recursion":
            return recurse()
        raise RAISED[how]()

    @applies(Raise)
    def raise_it(self, command: Raise, context: Context) -> int:
        return self._do(command.how, context)

    @applies(Soon)
    def soon(self, command: Soon, context: Context) -> None:
        context.schedule("soon", context.now_ns + 1_000_000_000, Raise(command.how))

    @applies(Stay)
    def stay(self, command: Stay, context: Context) -> Ticket[int]:
        ticket = context.wait(Stay)
        self.how[ticket.session] = command.how
        return ticket

    @withdraws(Stay)
    def go(self, command: Stay, ticket: Ticket[int], context: Context) -> None:
        self._do(command.how, context)

    @session_ended
    def ended(self, session: int, context: Context) -> None:
        if session in self.how:
            self._do(self.how[session], context)

    @applies(Descend)
    def descend(self, command: Descend, context: Context) -> int:
        self.rows[command.levels] = command.levels
        if command.levels:
            return self.descend(Descend(command.levels - 1), context) + 1
        return 0

    @answers(Rows)
    def count(self, query: Rows) -> int:
        return len(self.rows)

    @answers(Leave)
    def leave(self, query: Leave) -> int:
        raise SystemExit(1)


@pytest.mark.parametrize("how", EVERYTHING)
def test_any_exception_in_a_handler_rolls_the_command_back_and_is_answered(how: str) -> None:
    replica = Harness(Clumsy)
    alice = replica.open()
    with pytest.raises(CommandFailed, match="Raise failed with"):
        _ = alice.run(Raise(how)).value
    assert replica.query(Rows()) == 0
    assert replica.machine.state.timers.next_deadline_ns() == alice_expires(replica), "its timers are undone too"
    assert alice.run(Descend(2)).value == 2


def alice_expires(replica: Harness) -> int:
    (session,) = replica.machine.sessions
    return session.expires_ns


@pytest.mark.parametrize("how", EVERYTHING)
def test_a_timer_that_raises_is_rolled_back_and_does_not_fire_again(how: str) -> None:
    replica = Harness(Clumsy)
    alice = replica.open()
    alice.run(Soon(how))
    replica.advance(2)
    assert replica.query(Rows()) == 0
    assert replica.machine.state.timers.next_deadline_ns() == alice_expires(replica)


@pytest.mark.parametrize("how", EVERYTHING)
def test_withdrawal_and_session_end_complete_even_if_their_handlers_raise(how: str) -> None:
    replica = Harness(Clumsy)
    alice, bob = replica.open(), replica.open()
    waits = alice.run(Stay(how))
    alice.withdraw(waits)
    assert waits.is_withdrawn
    bob.run(Stay(how))
    bob.end()
    assert replica.machine.sessions.get(bob.id) is None
    assert replica.query(Rows()) == 0


@pytest.mark.parametrize("levels", [100, 600, 880, 940, 985, 2_000])
def test_a_handlers_recursion_limit_does_not_depend_on_the_callers_stack_depth(levels: int) -> None:
    answers, states = set(), set()
    for frames in (0, 150, 400):
        replica = Harness(Clumsy)
        alice = replica.open()
        reply = below(frames, lambda alice=alice: alice.run(Descend(levels)))  # type: ignore[misc]
        assert reply.outcome is not None
        answers.add(reply.outcome)
        states.add(replica.machine.fingerprint())
    assert len(answers) == 1
    assert len(states) == 1


@dataclass(frozen=True, slots=True)
class Depth:
    frames: int


@dataclass(frozen=True, slots=True)
class WriteDeep(Command[None], fsm="test.deep"):
    """Writes a dataclass row from ``frames`` calls below the handler."""

    frames: int


class Deep(FSM, name="test.deep", version=1):
    rows: Table[int, Depth]

    @applies(WriteDeep)
    def write(self, command: WriteDeep, context: Context) -> None:
        row = Depth(command.frames)
        below(command.frames, lambda: self.rows.__setitem__(0, row))


def test_a_write_near_the_recursion_limit_succeeds_from_a_deep_caller() -> None:
    replica = Harness(Deep)
    alice = replica.open()
    free_frames = sys.getrecursionlimit() - len(inspect.stack(0)) - 100
    # With one of these depths, the stack ends while the table hides the row from the garbage collector.
    for frames in range(free_frames - 50, free_frames):
        assert below(100, partial(alice.run, WriteDeep(frames))).value is None


def test_a_write_succeeds_if_the_c_stack_is_too_short_to_hide_the_row(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(row: object) -> None:
        raise ctypes.ArgumentError("argument 1: RecursionError")

    replica = Harness(Deep)
    monkeypatch.setattr(replica.fsm(Deep).rows, "_untrack", fail)
    assert replica.open().run(WriteDeep(0)).value is None
    assert replica.fsm(Deep).rows[0] == Depth(0)


def test_a_command_that_overflows_the_stack_is_rolled_back() -> None:
    replica = Harness(Clumsy)
    alice = replica.open()
    alice.run(Descend(3))
    with pytest.raises(CommandFailed):
        _ = alice.run(Descend(5_000)).value
    replica.restore()
    assert list(replica.fsm(Clumsy).rows) == [0, 1, 2, 3]


def test_system_exit_in_a_query_becomes_a_runtime_error() -> None:
    with pytest.raises(RuntimeError, match="SystemExit"):
        Harness(Clumsy).query(Leave())


def test_a_handlers_traceback_is_logged_once_per_location(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The caller gets only the exception's name, so the plugin's author needs the traceback to find the bug."""
    with MemoryCluster(plugins=[Clumsy]) as cluster:
        for how in EVERYTHING * 2:
            with pytest.raises((CommandFailed, Refused)):
                cluster.submit(Raise(how))
        assert cluster.submit(Descend(1)) == 1
    told = [record for record in caplog.records if record.name == "tauraft.plugins"]
    assert len(told) == len(EVERYTHING) - 1  # a refusal is a normal answer, so it is not logged
    assert "somebody else's" in caplog.text
    assert "in _do\n    raise RAISED[how]()" in caplog.text


class ClumsyV2(FSM, name=NAME, version=2):
    """A later version that has dropped the commands ``Soon``, ``Raise`` and ``Stay``."""

    rows: Table[int, int]
    how: Table[int, str]

    count = Clumsy.count
    descend = Clumsy.descend


def test_an_upgrade_that_drops_a_message_ends_its_timers_and_waits() -> None:
    """Logs of level 3 may contain such an upgrade. From level 4 on, it is refused until they have ended."""
    states = set()
    for knows_them in (True, False):
        replica = Harness(Clumsy, level=3)
        alice, bob = replica.open(), replica.open()
        alice.run(Soon("exit"))
        waits: Any = alice.run(Stay("exit"))
        replica.registry.add(ClumsyV2)
        ((_, _, digest),) = [one for one in replica.registry.supported() if one[1] == 2]
        replica.system(Activate(NAME, 2, digest))
        if not knows_them:  # simulate a process that has only version 2 installed
            for tag in ("Raise", "Soon", "Stay"):
                del replica.registry._messages[NAME, tag]
        with pytest.raises(InvalidCommand, match="version 2"):
            _ = waits.value
        replica.advance(2)
        alice.end()
        assert bob.run(Descend(1)).value == 1
        states.add(replica.machine.fingerprint())
    assert len(states) == 1
