"""A ``@withdraws`` handler gets the ticket that the command's handler made, however the command was answered."""

import pytest

from tauraft.fsm import FSM, Command, Table, Ticket, applies, withdraws
from tests.fsm.plugins_of import NAME, message
from tests.primitives.harness import Harness

Wait = message("Wait", Command[None], ("at_once", bool))
Grant = message("Grant", Command[None])


class Things(FSM, name=NAME):
    tickets: Table[str, Ticket[None]]

    @applies(Wait)
    def wait(self, command, context):
        ticket = self.tickets["made"] = context.wait(Wait)
        if command.at_once:
            context.new_revision()
            context.answer(ticket, None)
        return ticket

    @applies(Grant)
    def grant(self, command, context):
        context.answer(self.tickets["made"], None)

    @withdraws(Wait)
    def withdraw(self, command, ticket, context):
        self.tickets["withdrawn"] = ticket


@pytest.mark.parametrize("level", [2, 3])
@pytest.mark.parametrize("session_ends", [False, True])
@pytest.mark.parametrize("at_once", [False, True])
def test_the_ticket_of_an_answered_command_is_the_original_from_level_3_on(at_once, session_ends, level):
    replica = Harness(Things, level=level)
    caller = replica.open()
    reply = caller.run(Wait(at_once))
    if not at_once:
        replica.open().run(Grant())
    replica.restore()
    caller.end() if session_ends else caller.withdraw(reply)
    tickets = replica.fsm(Things).tickets
    assert (tickets["withdrawn"] == tickets["made"]) == (level == 3)
