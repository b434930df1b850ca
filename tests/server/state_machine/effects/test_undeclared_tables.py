"""A member keeps the tables that its code lacks as bytes (SAFETY 116)."""

from dataclasses import make_dataclass

import pytest

from tauraft.fsm import Table
from tauraft.fsm.packing import pack_bytes
from tauraft.fsm.tables.loading import load_rows
from tauraft.fsm.tables.sizes import row_size, rows_size
from tauraft.protocol.system import Activate, Retire
from tests.server.state_machine.effects.mixed_code import NAME, Club, Members, Note, WithNotes, club, restarted
from tests.server.state_machine.upgrades.desks import trial_error

# The keys' bytes have another order than their values, and some rows have enough items to count for more.
NOTES = {("z" * (3 - key % 3), -key): Note(str(key), tuple(range(key % 20))) for key in range(100)}


@pytest.fixture
def members():
    members = Members(WithNotes, Club)
    members.act(lambda fsm: fsm.notes.update(NOTES))
    return members


def test_a_member_without_the_table_has_the_same_digest_and_size_after_every_write(members):
    key = "z", -2
    for row in (Note("a" * 5_000), Note("a" * 5_000, (1,))):  # the second is logged as a patch
        members.act(lambda fsm, row=row: fsm.notes.update({key: row}))
    members.act(lambda fsm: fsm.notes.pop(key))
    assert len(members.follower.tables[f"{NAME}/notes"]) == 99


def test_the_rows_survive_a_rollback_in_which_only_old_code_has_them(members):
    members.machine = restarted(members.follower, Club)
    members.act(lambda fsm: fsm.emails.update({1: "a"}))
    assert list(club(restarted(members.machine, WithNotes)).notes.items()) == sorted(NOTES.items())


def test_the_size_of_a_row_does_not_depend_on_how_many_fields_its_class_has_here():
    narrow, wide = (
        Table(NAME, "rows", int, make_dataclass("Row", [(f"f{at}", int, 0) for at in range(count)], frozen=True))
        for count in (8, 12)
    )
    data = wide.row_codec.encode(wide.row_codec.schema.cls(*range(1, 13)))
    narrow.row_codec, row = wide.row_codec, wide.row_codec.decode(data)  # as if the class kept the unknown fields
    assert narrow.size_of(1, row) == wide.size_of(1, row)
    assert load_rows([narrow], [(narrow.name, b"\x01", data)]).sizes[narrow.name] == wide.size_of(1, row)


@pytest.mark.parametrize(
    "last", [[0] * 20, [[0] * 20], {"a": [0] * 20}, "text" * 5], ids=["flat", "nested", "map", "str"]
)
def test_the_size_of_many_rows_is_the_sum_of_their_sizes(last):
    rows = [*(pack_bytes(["text"] * count) for count in range(20)), pack_bytes(last)]
    assert rows_size(rows, rows, is_flat=False) == sum(row_size(row, row, False) for row in rows)


def test_the_warning_says_how_to_delete_the_rows(members):
    (warning,) = members.follower.code_warnings()
    assert "keeps its 100 rows" in warning
    assert "drops=('notes',) in a new version 2" in warning
    assert not members.machine.code_warnings()


def test_retiring_the_plugin_deletes_the_rows(members):
    members.system(Retire(NAME))
    assert not [table for table in members.follower.tables if table.owner == NAME]


class Forgets(Club, version=2):
    pass


class Drops(Club, version=2, drops=("notes",)):
    pass


class Reuses(Club, version=2):
    notes: Table[int, int]


def deploy(members, version, leaders_code=Club):
    members.machine = restarted(members.machine, leaders_code, version)
    members.follower, members.registry = restarted(members.follower, Club, version), members.machine.registry


@pytest.mark.parametrize("version", [Forgets, Reuses])
def test_a_trial_refuses_a_version_that_does_not_say_what_becomes_of_the_rows(members, version):
    deploy(members, version)
    assert "discard its rows with drops=('notes',)" in trial_error(members, version)


@pytest.mark.parametrize(
    ("version", "leaders_code", "active", "rows"),
    [(Drops, Club, 2, 0), (Drops, WithNotes, 2, 0), (Forgets, Club, 2, 100), (Reuses, Club, 1, 100)],
)
def test_a_switch_deletes_the_rows_only_if_drops_names_their_table(members, version, leaders_code, active, rows):
    deploy(members, version, leaders_code)
    members.system(Activate(NAME, 2, b""))
    assert club(members.follower).version == active
    assert len(members.follower.tables.find(f"{NAME}/notes") or ()) == rows
