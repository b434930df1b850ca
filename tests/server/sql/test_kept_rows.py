"""SQL shows what it can read of another release's rows, and the history keeps their bytes. Covers: SAFETY 115."""

import json
from base64 import b64decode

import trio

from tests.server.sql.recorded_machine import desk_at
from tests.server.state_machine.effects.releases import NEW, ORDERS, Members, restarted

HELD = NEW.Order(2, NEW.State.held, (NEW.Line("cup", 1, "red"),), paid=True)


def write_as_follower(members):
    members.store("orders", "x", HELD)
    members.store("archive", 1, (HELD, NEW.Order(4)))
    members.store("totals", ("bob", NEW.State.held), 2)
    members.lead(members.old)
    return members.old.state.revision


def test_old_code_shows_unknown_enum_members_by_value_and_records_the_stored_bytes(tmp_path):
    members = Members()
    with desk_at(tmp_path, replica=members) as desk:
        write_as_follower(members)
        for _ in ("loaded from the state", "updated by changes"):
            assert desk.ask("SELECT key, count, state, lines[1].item FROM acme_orders_orders") == [
                ("x", 2, "held", "cup")
            ]
            assert desk.ask("SELECT value[1].state, value[2].count FROM acme_orders_archive") == [("held", 4)]
            assert desk.ask("FROM acme_orders_totals") == [("bob", "held", 2)]
            members.run(members.new, lambda fsm, *_: [table.clear() for table in fsm.tables()])
            write_as_follower(members)
        (stored,) = desk.ask("SELECT value FROM history WHERE view = 'acme_orders_orders' ORDER BY revision")[0]
        assert b64decode(json.loads(stored)["#encoded"]) == members.new.tables[ORDERS].row_codec.encode(HELD)


def test_new_code_reads_the_new_fields_in_a_history_that_old_code_has_recorded(tmp_path):
    members = Members()
    with desk_at(tmp_path, replica=members) as desk:
        revision = write_as_follower(members)
        members.run(members.old, lambda fsm, *_: fsm.orders.__delitem__("x"))
        trio.run(desk.recorder.flush)
        members.machine = restarted(members.old, NEW.Orders)
        desk.restart()
        assert desk.ask("SELECT paid, lines[1].colour FROM acme_orders_orders", as_of=revision) == [(True, "red")]
        assert desk.ask("FROM acme_orders_totals", as_of=revision - 1) == []


def test_a_change_has_the_default_of_a_new_field_whichever_code_has_recorded_it(tmp_path):
    members = Members()
    with desk_at(tmp_path, replica=members) as desk:
        members.store("orders", "x", NEW.Order(4))
        members.lead(members.old)
        revision = members.old.state.revision
        members.run(members.old, lambda fsm, *_: fsm.orders.__delitem__("x"))
        assert "paid" not in desk.ask("SELECT value FROM history WHERE key = 'x' ORDER BY revision")[0][0]
        members.machine = restarted(members.old, NEW.Orders)
        desk.restart()
        members.run(members.machine, lambda fsm, *_: fsm.orders.__setitem__("x", NEW.Order(4)))
        (old_code,), _, (new_code,) = desk.ask("SELECT value FROM history WHERE key = 'x' ORDER BY revision")
        assert old_code == new_code
        assert desk.ask("SELECT paid FROM acme_orders_orders", as_of=revision) == [(False,)]
