"""Tests how an older leader treats the waiting commands that a newer one has accepted. Covers: SAFETY 115."""

from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from types import new_class

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies, session_ended, withdraws
from tauraft.protocol.system import RetryTimers
from tests.server.state_machine.effects.releases import Members


def message(tag, *fields):
    parent = make_dataclass(tag, fields, bases=(new_class(tag, (Command[int],)),), frozen=True)
    return dataclass(frozen=True)(new_class(tag, (parent,), {"fsm": "acme.desk"}))


def desk(is_new):
    size = Enum("Size", "SMALL LARGE" if is_new else "SMALL")
    borrow = message("Borrow", ("size", size), *[("reason", str, field(default=""))] * is_new)
    reserve = message("Reserve")

    class Desk(FSM, name="acme.desk"):
        line: Table[int, Ticket[int]]
        sizes: Table[int, size]  # by session

        @applies(borrow)
        def wait(self, command, context: Context):
            self.line[context.revision] = ticket = context.wait(type(command))
            return ticket

        @withdraws(borrow)
        def leave(self, command, ticket, context: Context) -> None:
            del self.line[ticket.revision]

        if is_new:

            @applies(reserve)
            def wait_too(self, command, context: Context):
                return self.wait(command, context)

            @withdraws(reserve)
            def leave_too(self, command, ticket, context: Context) -> None:
                self.leave(command, ticket, context)

        @applies
        def lend(self, context: Context) -> None:
            context.answer(self.line.first()[1], 7)

        @applies
        def enter(self, context: Context) -> None:
            self.sizes[context.session] = list(size)[-1]

        @applies
        def clear_later(self, context: Context) -> None:
            context.schedule("clear", context.now_ns + 1, Desk.clear())

        @applies
        def clear(self, context: Context) -> None:
            self.sizes.popitem()

        @session_ended
        def forget(self, session: int, context: Context) -> None:
            self.sizes.pop(session, None)

    return Desk, borrow, reserve, size


OldDesk = desk(False)[0]
NewDesk, Borrow, Reserve, Size = desk(True)


@pytest.fixture
def members():
    members = Members(OldDesk, NewDesk)
    members.lead(members.new)
    return members


def waiting(members, command):
    reply = members.session.run(command)
    members.lead(members.old)
    return reply


def would_retry(members):
    return members.machine.kept_timers.has_any_to_retry()


def test_a_command_with_an_unknown_parameter_is_answered_and_withdrawn(members):
    reply = waiting(members, Borrow(Size.SMALL, "urgent"))
    assert members.open().run(OldDesk.lend()).value is None and reply.value == 7
    members.session.withdraw(reply)
    assert not members.fsm(OldDesk).line


@pytest.mark.parametrize("command", [Reserve(), Borrow(Size.LARGE)])
def test_a_command_that_would_answer_an_unreadable_one_is_refused(members, command):
    reply = waiting(members, command)
    with pytest.raises(Refused, match=f"the waiting command acme.desk/{command.tag} was written by other code"):
        _ = members.open().run(OldDesk.lend()).value
    members.lead(members.new)
    members.open().run(NewDesk.lend())
    assert reply.value == 7


@pytest.mark.parametrize("command", [Reserve(), Borrow(Size.LARGE)])
def test_the_withdrawal_of_an_unreadable_command_waits_for_a_leader_that_can_read_it(members, command):
    members.session.withdraw(reply := waiting(members, command))
    members.system(RetryTimers())
    assert reply.is_withdrawn and len(members.fsm(OldDesk).line) == 1 and not would_retry(members)
    members.lead(members.new)
    assert would_retry(members)
    members.system(RetryTimers())
    assert not members.fsm(NewDesk).line and not would_retry(members)


def test_the_end_of_a_session_waits_for_a_leader_that_can_read_its_rows(members):
    waiting(members, NewDesk.enter())
    members.session.end()
    assert len(members.fsm(OldDesk).sizes) == 1
    members.lead(members.new)
    members.system(RetryTimers())
    assert not members.fsm(NewDesk).sizes and not members.machine.system.missed_calls


def test_a_timer_waits_for_a_leader_that_can_read_its_rows(members):
    waiting(members, NewDesk.enter())
    members.session.run(OldDesk.clear_later())
    members.advance(1)
    assert len(members.fsm(OldDesk).sizes) == 1 and not would_retry(members)
    members.lead(members.new)
    members.system(RetryTimers())
    members.advance(1)
    assert not members.fsm(NewDesk).sizes
