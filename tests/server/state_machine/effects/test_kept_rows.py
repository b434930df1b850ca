"""Tests that old code keeps what it cannot decode, and never erases it. Covers: SAFETY 115."""

from copy import copy, deepcopy
from dataclasses import asdict, fields, make_dataclass, replace

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, QueryContext, Table, applies, migrates
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.packing import pack_bytes
from tauraft.protocol.sql_values import unpack_rows
from tauraft.protocol.system import Activate
from tauraft.server.administration.browsing import browse
from tauraft.server.sql.columns import describe_table
from tauraft.server.state_machine import Item
from tests.server.state_machine.effects.releases import NEW, OLD, ORDERS, Members, restarted, snapshot_of

RED, BLUE, PLAIN = NEW.Line("cup", 1, "red"), NEW.Line("mug", 1, "blue"), NEW.Line("pot", 1)
PAID = NEW.Order(1, lines=(RED, BLUE, PLAIN), gift=RED, by_shelf={4: BLUE}, paid=True)
HELD = NEW.Order(2, NEW.State.held, paid=True)


@pytest.fixture(params=["effects", "snapshot"])
def members(request):
    members = Members()
    members.store("orders", "paid", PAID)
    members.store("orders", "plain", NEW.Order(3))
    members.store("totals", ("ada", NEW.State.open), 1)
    members.store("totals", ("bob", NEW.State.held), 2)
    members.store("totals", ("eve", NEW.State.sent), 3)
    if request.param == "snapshot":
        members.restart_old()
    return members


def on_old(members, act):
    """Return the result of ``act(fsm)`` in a command that the old member prepares."""
    results = []
    _ = members.run(members.old, lambda fsm, *_: results.append(act(fsm))).value
    return results[0]


def write(members, key, make):
    on_old(members, lambda fsm: fsm.orders.__setitem__(key, make(fsm.orders)))
    return members.new.tables[ORDERS][key]


def refused(table):
    return pytest.raises(Refused, match=f"of acme.orders/{table} was written by other code, probably a newer release")


def test_a_snapshot_of_old_code_has_the_bytes_that_new_code_wrote(members):
    members.store("orders", "held", HELD)
    assert sorted(snapshot_of(members.old)[1]) == sorted(snapshot_of(members.new)[1])
    again = restarted(members.old, NEW.Orders)
    assert dict(again.tables[ORDERS]) == {"held": HELD, "paid": PAID, "plain": NEW.Order(3)}


def test_old_code_keeps_the_bytes_of_many_rows_that_one_command_wrote(members):
    def store_all(fsm, *_):
        for number in range(120):
            fsm.orders[f"o{number}"] = (PAID, HELD, NEW.Order(3))[number % 3]
            fsm.totals[f"c{number}", (NEW.State.open, NEW.State.held)[number % 2]] = number

    _ = members.run(members.new, store_all).value
    assert len(members.old.tables[ORDERS]) == 122
    assert sorted(snapshot_of(members.old)[1]) == sorted(snapshot_of(members.new)[1])


def test_old_code_sees_an_ordinary_row_without_the_new_fields(members):
    row = on_old(members, lambda fsm: fsm.orders["paid"])
    lines = tuple(OLD.Line(line.item, 1) for line in PAID.lines)
    expected = OLD.Order(1, lines=lines, gift=lines[0], by_shelf=type(row.by_shelf)({4: lines[1]}))
    assert row == expected and expected == row and hash(row) == hash(expected) and repr(row) == repr(expected)
    assert fields(row) == fields(expected) and asdict(row.gift) == asdict(expected.gift)
    assert on_old(members, lambda fsm: fsm.by_count.get(1)) == ("paid", expected)


def test_replace_keeps_unknown_fields(members):
    assert write(members, "paid", lambda rows: replace(rows["paid"], count=5)) == replace(PAID, count=5)


@pytest.mark.parametrize("rebuild", [lambda line: type(line)(line.item, line.count), copy, deepcopy])
def test_a_copy_of_a_row_keeps_unknown_fields(members, rebuild):
    assert write(members, "paid", lambda rows: replace(rows["paid"], gift=rebuild(rows["paid"].gift))) == PAID


def test_an_edited_post_init_changes_no_stored_row():
    def release(**members):
        row = make_dataclass("Name", [("text", str)], frozen=True, namespace=members)

        class Names(FSM, name="acme.names"):
            names: Table[int, row]

            @applies
            def add(self, context: Context) -> None:
                self.names[0] = row("ada")

            @applies
            def move(self, context: Context) -> None:
                self.names[1] = self.names.pop(0)

        return Names

    old, new = release(), release(__post_init__=lambda self: object.__setattr__(self, "text", self.text.upper()))
    members = Members(old, new)
    members.session.run(old.add())
    members.lead(members.new)
    assert members.session.run(new.move()).value is None
    assert [one.tables["acme.names/names"][1].text for one in (members.old, members.new)] == ["ada", "ada"]


def test_a_newly_built_row_inherits_the_unknown_fields_in_the_same_places(members):
    lines = OLD.Line("pot", 1), OLD.Line("mug", 1), OLD.Line("cup", 1), OLD.Line("jug", 1)
    row = write(members, "paid", lambda _: OLD.Order(5, lines=lines, gift=OLD.Line("cup", 2), by_shelf={4: lines[1]}))
    assert row == replace(PAID, count=5, lines=(PLAIN, BLUE, RED, NEW.Line("jug", 1)), gift=replace(RED, count=2))


def test_unknown_fields_follow_a_row_to_another_key_and_table(members):
    assert write(members, "moved", lambda rows: replace(rows.pop("paid"), count=5)) == replace(PAID, count=5)
    on_old(members, lambda fsm: fsm.archive.update({1: (fsm.orders.pop("moved"),)}))
    assert members.new.tables["acme.orders/archive"][1] == (replace(PAID, count=5),)
    assert on_old(members, lambda fsm: fsm.archive[1][0].count) == 5


def test_swapped_rows_take_their_unknown_fields_along(members):
    on_old(members, lambda fsm: fsm.orders.update(paid=fsm.orders["plain"], plain=fsm.orders["paid"]))
    assert dict(members.new.tables[ORDERS]) == {"paid": NEW.Order(3), "plain": PAID}


def test_a_row_that_is_deleted_and_created_anew_inherits_nothing(members):
    assert write(members, "paid", lambda rows: OLD.Order(rows.pop("paid").count)) == NEW.Order(1)


def test_items_keep_their_unknown_fields_when_they_are_replaced_or_their_neighbours_are_removed(members):
    def edit(rows):
        return replace(rows["paid"], lines=(replace(rows["paid"].lines[1], count=2),))

    assert write(members, "paid", edit).lines == (replace(BLUE, count=2),)


def test_a_write_that_may_erase_the_unknown_fields_of_an_item_is_refused(members):
    with pytest.raises(Refused, match="may erase those fields"):
        write(members, "paid", lambda rows: replace(rows["paid"], lines=(OLD.Line("cup", 2),)))
    assert members.new.tables[ORDERS]["paid"] == PAID


def test_an_answer_of_old_code_has_the_unknown_fields_of_the_row_that_it_returns(members):
    reply = members.run(members.old, lambda fsm, *_: fsm.orders["paid"])
    assert reply.outcome.data == members.new.tables[ORDERS].row_codec.encode(PAID)
    assert type(reply.value) is OLD.Order and reply.value.count == 1


@pytest.mark.parametrize(
    "read",
    [
        lambda rows: rows["held"],
        lambda rows: rows.get("held"),
        lambda rows: rows.pop("held", None),
        lambda rows: rows.setdefault("held", OLD.Order(0)),
        lambda rows: list(rows.values()),
        lambda rows: list(rows.range("a", "i")),
        lambda rows: rows.first(),
    ],
)
def test_an_undecodable_row_fails_the_call_that_reads_it(members, read):
    members.store("orders", "held", HELD)
    with refused("orders") as raised:
        on_old(members, lambda fsm: read(fsm.orders))
    assert raised.value.code == "unreadable-row" and "'held' is not a valid State" in str(raised.value)


def test_an_undecodable_row_can_be_counted_overwritten_and_deleted(members):
    members.store("orders", "held", HELD)
    seen = on_old(members, lambda fsm: (len(fsm.orders), "held" in fsm.orders, [*fsm.orders], fsm.orders.last()[0]))
    assert seen == (3, True, ["held", "paid", "plain"], "plain")
    assert write(members, "held", lambda _: OLD.Order(7)) == NEW.Order(7, paid=True)
    members.store("orders", "held", HELD)
    on_old(members, lambda fsm: fsm.orders.clear())
    assert not members.new.tables[ORDERS]


@pytest.mark.parametrize(
    "scan",
    [list, Table.items, lambda rows: rows.under("bob"), lambda rows: rows.last(), lambda rows: rows.clear()],
)
def test_a_scan_that_could_miss_an_undecodable_key_fails(members, scan):
    with refused("totals"):
        on_old(members, lambda fsm: list(scan(fsm.totals)))


def test_an_undecodable_key_is_counted_and_spares_other_prefixes(members):
    def read(fsm):
        rows = fsm.totals
        return len(rows), rows.count(("c",)), [*rows.under("ada"), *rows.range(("c",))], rows.get(("bob", "open"))

    assert on_old(members, read) == (3, 1, [(("ada", "open"), 1), (("eve", "sent"), 3)], None)
    _ = members.run(members.new, lambda fsm, *_: fsm.totals.pop(("bob", NEW.State.held))).value
    assert on_old(members, lambda fsm: list(fsm.totals.values())) == [1, 3]


def test_a_key_with_an_unknown_field_is_not_taken_for_a_missing_key(members):
    members.store("stock", NEW.Place(1, level=2), 9)
    on_old(members, lambda fsm: fsm.stock.update({OLD.Place(2): 1}))
    with refused("stock"):
        on_old(members, lambda fsm: fsm.stock.get(OLD.Place(1)))


def test_a_large_kept_row_is_patched_in_both_directions(members):
    large = replace(PAID, lines=tuple(NEW.Line(f"item {number}", 1, "red") for number in range(300)))
    members.store("orders", "paid", large)
    before = members.logged_bytes
    members.store("orders", "paid", replace(large, count=2))
    assert write(members, "paid", lambda rows: replace(rows["paid"], count=3)) == replace(large, count=3)
    assert members.logged_bytes - before < 1_000


def test_only_a_table_with_kept_rows_pays_for_them(members):
    keeping = [[table.name for table in one.tables if type(table) is not Table] for one in (members.old, members.new)]
    assert keeping == [[ORDERS, "acme.orders/totals"], []]


def test_the_console_pages_through_kept_keys_and_rows(members):
    members.store("orders", "held", HELD)

    def pages(name):
        table, cursor, found = members.old.tables[name], None, []
        shape = describe_table(name, table.key_codec.schema, table.row_codec.schema)
        while not found or cursor is not None:
            page, cursor = browse(table, shape, limit=1, cursor=cursor)
            found += [tuple(row[:3]) for row in unpack_rows(page[0])]
        return found

    assert pages(ORDERS) == [("held", 2, "held"), ("paid", 1, "open"), ("plain", 3, "open")]
    assert pages("acme.orders/totals") == [("ada", "open", 1), ("eve", "sent", 3), ("bob", "held", 2)]


def test_a_read_of_the_past_sees_kept_rows_as_a_handler_does(members):
    members.store("orders", "held", HELD)
    revision, log = members.old.state.revision, members.old.change_log
    members.run(members.new, lambda fsm, *_: [table.clear() for table in fsm.tables()])
    orders, totals = (log.at(members.old.tables[name], revision) for name in (ORDERS, "acme.orders/totals"))
    assert orders.get("paid").count == 1 and [row.count for _, row in orders.range("p")] == [1, 3]
    assert list(totals.range(("c",))) == [(("eve", "sent"), 3)]
    with refused("orders"):
        orders.get("held")
    with refused("totals"):
        list(totals.range())


def test_a_timer_can_carry_a_row_with_unknown_fields(members):
    def schedule(fsm, _, context):
        context.schedule("later", context.now_ns + 1, OLD.Orders.file(fsm.orders["paid"]))

    _ = members.run(members.old, schedule).value
    members.advance(1)
    assert members.old.tables["acme.orders/archive"][0] == (on_old(members, lambda fsm: fsm.orders["paid"]),)


class Shares(OLD.Orders, version=2):
    pass


class Moves(OLD.Orders, version=2):
    @migrates(OLD.Orders, "orders")
    def double(self, key: str, row: OLD.Order, context: QueryContext) -> tuple[str, OLD.Order]:
        return key, replace(row, count=2 * row.count)


class Rebuilds(OLD.Orders, version=2):
    @migrates(OLD.Orders, "orders")
    def double(self, key: str, row: OLD.Order, context: QueryContext) -> tuple[str, OLD.Order]:
        return key, OLD.Order(2 * row.count)


def upgraded(members, version):
    """Return the row that new code reads after a member with old code has upgraded to ``version``."""
    machine = restarted(members.old, OLD.Orders, version)
    members.append(members.batch([Item(0, 0, 0, 0, encode_message(Activate("acme.orders", 2, b"")))]), [machine])
    assert machine.system.manifest["acme.orders"].version == (1 if version is Rebuilds else 2)
    stored = {key: row for table, key, row in snapshot_of(machine)[1] if table == ORDERS}
    return members.new.tables[ORDERS].row_codec.decode(stored[pack_bytes("paid")])


@pytest.mark.parametrize(("version", "count"), [(Shares, 1), (Moves, 2), (Rebuilds, 1)])
def test_an_upgrade_keeps_unknown_fields_or_is_refused(members, version, count):
    assert upgraded(members, version) == replace(PAID, count=count)
