"""Tests the end of a session under a leader that does not know all of its holds. Covers: SAFETY 115."""

import pytest

from tauraft.fsm import FSM, Context, Table, applies, session_ended
from tauraft.protocol.system import Describe, Retire, RetryTimers
from tests.server.state_machine.effects.releases import Members


def shop(*parts):
    class Shop(FSM, name="acme.shop"):
        desks: Table[int, None]  # by session
        told: Table[int, int]  # how often the end of each session was handled
        if "table" in parts:
            tills: Table[int, None]

        @applies
        def enter(self, context: Context) -> None:
            for table in self._holds():
                table[context.session] = None

        if "method" in parts:

            @applies
            def greet(self, context: Context) -> None: ...

        if "handler" in parts:

            @session_ended
            def free(self, session: int, context: Context) -> None:
                self.told[session] = self.told.get(session, 0) + 1
                for table in self._holds():
                    table.pop(session, None)

        def _holds(self):
            return [self.desks, self.tills] if "table" in parts else [self.desks]

    return Shop


NEW = shop("table", "method", "handler")
OLDER = {"table": shop("method", "handler"), "handler": shop("table", "method"), "both": shop()}


def after_a_canary(old):
    """Return members whose new release has granted holds to ``session``, and whose old one leads."""
    members = Members(old, NEW)
    members.lead(members.new)
    members.system(Describe(NEW.fsm_name, 1, members.registry.release_schema(NEW.fsm_name, 1)))
    members.session.run(NEW.enter())
    members.lead(members.old)
    return members


@pytest.mark.parametrize("lacking", OLDER)
def test_a_hold_that_the_leader_cannot_see_is_freed_when_its_release_leads_again(lacking):
    members = after_a_canary(OLDER[lacking])
    members.advance(1)
    members.session.end()
    assert not members.machine.kept_timers.has_any_to_retry()
    members.lead(members.new)
    assert len(members.fsm(NEW).tills) == 1
    members.system(RetryTimers())
    assert not members.fsm(NEW).tills and not members.fsm(NEW).desks and not members.machine.system.missed_calls


def test_the_older_leader_frees_the_holds_that_it_knows_at_once():
    members = after_a_canary(old := OLDER["table"])
    members.session.end()
    assert not members.fsm(old).desks


def test_sessions_that_open_after_a_rollback_leave_no_call_behind():
    members = after_a_canary(OLDER["table"])
    members.session.run(OLDER["table"].enter())
    members.open().end()
    assert not members.machine.system.missed_calls


def test_a_release_that_lacks_only_a_method_is_the_only_one_to_be_told():
    members = after_a_canary(old := shop("table", "handler"))
    members.session.end()
    assert list(members.fsm(old).told.values()) == [1] and not members.machine.system.missed_calls


def test_retiring_the_plugin_forgets_its_leaders():
    members = after_a_canary(OLDER["table"])
    members.system(Retire(NEW.fsm_name))
    assert not members.machine.system.past_leaders
