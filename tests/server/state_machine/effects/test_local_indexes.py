"""Each member derives a third-party plugin's indexes from the rows, with its own code (SAFETY 116)."""

import decimal
import itertools
import sys
from decimal import Decimal
from typing import Literal

import pytest

from tauraft.errors import CommandFailed, QuotaExceeded, Refused
from tauraft.fsm import Index, Table
from tauraft.protocol.system import Activate, Retire, SetQuota
from tauraft.server.state_machine import Item, Registry, levels
from tests.primitives.harness import Harness
from tests.server.state_machine.effects.mixed_code import ACTS, NAME, Act, Club, Members, club, restarted, snapshot_rows
from tests.server.state_machine.upgrades import desks


def indexed(function, **options):
    class Indexed(Club):
        by_email: Index[str, int, str] = Index("emails", function, **options)

    return Indexed


def found(machine, value):
    return [key for key, _ in club(machine).by_email.find(value)]


def write(members, rows):
    members.act(lambda fsm: fsm.emails.update(rows))


def test_each_member_indexes_the_writes_of_any_leader_with_its_own_function():
    members = Members(indexed(str), indexed(str.lower))
    write(members, {1: "Ada", 2: "Bo"})
    members.swap()
    write(members, {2: "ADA", 3: "Cy"})
    members.act(lambda fsm: fsm.emails.pop(3))
    assert (found(members.machine, "ada"), found(members.machine, "cy")) == ([1, 2], [])
    assert (found(members.follower, "ADA"), len(club(members.follower).by_email)) == ([2], 2)
    assert members.machine.digests() == members.follower.digests()


def test_many_rows_of_one_command_enter_move_in_and_leave_the_index():
    members = Members(Club, indexed(lambda email: email or None))
    write(members, {key: f"a{key % 2}" for key in range(2_400)})
    write(members, {key: ("", "a1", "b")[key % 3] for key in range(300)})
    rows = club(members.machine).emails
    assert list(club(members.follower).by_email.range()) == sorted(
        [(key, email) for key, email in rows.items() if email], key=lambda pair: pair[::-1]
    )
    write(members, dict.fromkeys(rows, ""))
    assert len(club(members.follower).by_email) == 0


def test_a_snapshot_has_no_entries_and_loading_it_builds_the_index():
    members = Members(indexed(str), Club)
    write(members, {key: f"A{key % 7}" for key in range(100)})
    assert snapshot_rows(members.machine) == snapshot_rows(members.follower)
    assert found(restarted(members.machine, indexed(str.lower)), "a3") == list(range(3, 100, 7))
    assert restarted(members.machine, Club).tables.digest() == members.machine.tables.digest()


def test_preparing_an_entry_leaves_the_index_as_it_was():
    members = Members(indexed(str), Club)
    write(members, {1: "a", 2: "b"})
    session = members.open()
    ACTS[:] = [lambda fsm: (fsm.emails.pop(1), fsm.emails.update({2: "c", 3: "a"}))]
    members.prepare([Item(session.id, 1, 0, 0, members.registry.encode(Act()), None)])
    assert list(club(members.machine).by_email.range()) == [(1, "a"), (2, "b")]


def test_the_rise_to_level_8_replaces_stored_entries_and_keeps_their_size_in_the_quota():
    replica = Harness(indexed(str), level=levels.LOGS_EFFECTS - 1)
    ACTS[:] = [lambda fsm: fsm.emails.update({1: "Ada", 2: "Bo"})]
    replica.open().run(Act())
    replica.registry = Registry([indexed(str.lower)])
    replica.restore()
    replica.machine.tables.digest()
    stored_bytes = replica.machine.tables[f"{NAME}/emails.by_email"].size_bytes
    replica.raise_level(levels.LOGS_EFFECTS)
    assert found(replica.machine, "ada") == [1]
    assert [table.name for table in replica.machine.tables if table.owner == NAME] == [f"{NAME}/emails"]
    assert replica.machine.tables.index_bytes == stored_bytes > 0


def test_the_rise_to_level_8_gives_up_a_migration_that_stores_entries(monkeypatch):
    desks.use_small_portions(monkeypatch)
    replica = desks.started(desks.Second, level=levels.LOGS_EFFECTS - 1)
    desks.activate(replica, desks.Second)
    replica.raise_level(levels.LOGS_EFFECTS)
    desks.finish(replica)
    assert desks.version_of(replica) == 1
    desks.activate(replica, desks.Second)
    desks.finish(replica)
    assert len(replica.fsm(desks.Second).by_author) == 200


def test_a_migration_that_is_resumed_without_an_index_converts_every_row():
    class Counts(Club):
        counts: Table[int, int]

    def second(base):
        class Second(base, version=2):
            counts: Table[int, int | None]

        return Second

    class Indexed(Counts, version=2):
        by_email: Index[str, int, str] = Index("emails", str)

    replica = Harness(Counts, second(Indexed), activate=False)
    replica.system(Activate(NAME, 1, b""))
    rows = range(600)
    ACTS[:] = [lambda fsm: (fsm.emails.update(dict.fromkeys(rows, "a")), fsm.counts.update(dict.fromkeys(rows, 1)))]
    replica.open().run(Act())
    replica.system(Activate(NAME, 2, b""))
    replica.machine = restarted(replica.machine, Counts, second(Counts))
    replica.advance(1)
    assert (club(replica.machine).version, len(club(replica.machine).counts)) == (2, 600)


COUNTER = itertools.count()
FAULTS = {"raises": lambda: 1 / 0, "exits": sys.exit, "wrong type": int, "impure": lambda: str(next(COUNTER))}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
@pytest.mark.parametrize("source", ["effects", "many effects", "snapshot"])
def test_lookups_fail_while_a_row_cannot_be_indexed(fault, source):
    faulty = indexed(lambda email: fault() if email.startswith("bad") else email)
    members = Members(Club, faulty)
    others = dict.fromkeys(range(10, 100), "other") if source == "many effects" else {}
    write(members, {1: "a", 2: "bad", 3: "bad"} | others)
    if source == "snapshot":
        members.follower = restarted(members.machine, faulty)
    members.swap()
    index = club(members.machine).by_email
    for look_up in (index.first, index.last, index.__len__, lambda: "a" in index, lambda: index.count("a")):
        with pytest.raises(Refused, match=f"by_email cannot be used, because it lacks the row 2 and 1 more of {NAME}/"):
            look_up()
    assert len(members.machine.code_warnings()) == 1
    with pytest.raises(CommandFailed):
        write(members, {4: "bad"})
    write(members, {2: "bad again"})
    members.act(lambda fsm: fsm.emails.pop(2))
    with pytest.raises(CommandFailed):
        members.act(lambda fsm: (fsm.emails.pop(3), 1 / 0))
    with pytest.raises(Refused, match="lacks the row 3 of"):
        index.first()
    write(members, {3: "a"})
    assert (found(members.machine, "a"), members.machine.code_warnings()) == ([1, 3], [])


def test_a_function_that_alternates_between_two_values_indexes_none_of_many_rows():
    values = itertools.cycle("ab")
    members = Members(Club, indexed(lambda email: next(values)))
    write(members, dict.fromkeys(range(100), "a"))
    with pytest.raises(Refused, match="lacks the row 0 and 99 more"):
        club(members.follower).by_email.first()


def test_a_row_loses_its_entry_even_if_the_function_now_gives_another_value():
    suffix = ["-before"]
    members = Members(indexed(lambda email: email + suffix[0]), Club)
    write(members, {1: "a"})
    suffix[0] = "-after"
    members.act(lambda fsm: fsm.emails.pop(1))
    assert not list(club(members.machine).by_email.range())


def test_a_new_unique_index_refuses_only_writes_that_add_a_duplicate():
    members = Members(Club, indexed(str.lower, unique=True))
    write(members, {1: "a", 2: "a", 3: "b"})
    members.swap()
    write(members, {1: "A"})
    assert found(members.machine, "a") == [1, 2]
    for key in (3, 4):
        with pytest.raises(Refused, match="another row of emails has the value 'a'"):
            write(members, {key: "a"})
    write(members, {2: "c"})


def test_a_row_that_cannot_be_decoded_stops_lookups_and_new_unique_values_until_it_is_deleted():
    class Newer(Club):
        plans: Table[int, Literal["free", "paid", "gold"]]

    class Older(Club):
        plans: Table[int, Literal["free", "paid"]]
        by_plan: Index[str, int, Literal["free", "paid"]] = Index("plans", str, unique=True)

    members = Members(Newer, Older)
    members.act(lambda fsm: fsm.plans.update({1: "free", 2: "gold"}))
    members.swap()
    for action in (lambda fsm: fsm.by_plan.get("free"), lambda fsm: fsm.plans.update({3: "paid"})):
        with pytest.raises(Refused, match=r"lacks the row 2 .* cannot read it"):
            members.act(action)
    members.act(lambda fsm: (fsm.plans.__delitem__(2), fsm.plans.update({3: "paid"})))
    assert list(club(members.machine).by_plan.range()) == [(1, "free"), (3, "paid")]


def test_a_follower_indexes_decimals_with_the_standard_context():
    class Prices(Club):
        prices: Table[int, Decimal]
        by_third: Index[str, int, Decimal] = Index("prices", lambda price: str(price / 3))

    members = Members(Prices, Prices)
    with decimal.localcontext(prec=2):
        members.act(lambda fsm: fsm.prices.update({1: Decimal(1)}))
    assert club(members.follower).by_third.count(str(Decimal(1) / 3)) == 1


def test_the_quota_of_every_member_counts_the_indexes_of_the_leader():
    members = Members(indexed(str), Club)
    write(members, {key: str(key) for key in range(1_000)})
    tables = members.follower.tables
    assert 256_000 < tables.index_bytes < 280_000
    assert restarted(members.follower, Club).tables.size_bytes() == tables.size_bytes()
    members.system(SetQuota(tables.size_bytes() - 100_000, False))
    with pytest.raises(QuotaExceeded):
        write(members, {-1: "a"})
    members.swap()
    members.advance(1)
    write(members, {-1: "a"})
    assert tables.index_bytes == 0


def test_retiring_a_plugin_frees_the_quota_of_its_indexes():
    members = Members(indexed(str), Club)
    write(members, {key: str(key) for key in range(1_000)})
    members.system(Retire(NAME))
    assert members.follower.tables.size_bytes() < 10_000


def test_a_trial_refuses_a_version_whose_new_unique_index_has_duplicates():
    class Next(desks.First, version=2):
        by_length: Index[int, int, str] = Index("notes", len, unique=True)

    assert "in the index by_length" in desks.trial_error(desks.started(Next, rows=5), Next)


def test_building_an_index_reports_progress():
    replica = Harness(indexed(str), level=levels.LOGS_EFFECTS - 1)
    ACTS[:] = [lambda fsm: fsm.emails.update(dict.fromkeys(range(5_000), "a"))]
    replica.open().run(Act())
    replica.machine.tables.digest()
    reports = []
    replica.machine.tables.on_progress = lambda: reports.append(None)
    replica.raise_level(levels.LOGS_EFFECTS)
    assert len(reports) >= 5
