"""Tests the end of a session while the members run different releases of a plugin."""

from tauraft.fsm import FSM, Context, Table, applies, session_ended
from tauraft.protocol.system import Describe, RetryTimers
from tests.server.state_machine.effects.releases import Members


def shop(has_tills):
    class Shop(FSM, name="acme.shop"):
        deposits: Table[int, int]  # by session, and kept as a record
        refunded: Table[int, int]
        if has_tills:
            tills: Table[int, None]

        @applies
        def enter(self, context: Context) -> None:
            self.deposits[context.session] = 10

        @session_ended
        def refund(self, session: int, context: Context) -> None:
            if session in self.deposits:
                self.refunded[session] = self.refunded.get(session, 0) + self.deposits[session]

    return Shop


def test_a_session_that_ends_during_a_rollback_is_handled_once():
    old, new = shop(False), shop(True)
    members = Members(old, new)
    members.lead(members.new)
    members.system(Describe(new.fsm_name, 1, members.registry.release_schema(new.fsm_name, 1)))
    members.session.run(new.enter())
    members.lead(members.old)
    members.session.end()
    members.lead(members.new)
    members.system(RetryTimers())
    assert list(members.fsm(new).refunded.values()) == [10]
