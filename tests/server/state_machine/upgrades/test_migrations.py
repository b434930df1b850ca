"""A migration converts rows in portions, and leaves the old version whole until it is complete (SAFETY 65 and 66)."""

import gc
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar

import pytest

from tauraft.core import SnapshotMeta
from tauraft.errors import PluginMissing
from tauraft.fsm import FSM, Command, Index, Table, Ticket, applies, migrates
from tauraft.fsm.declarations.attributes import declared_migrations
from tauraft.protocol.system import Retire, SetQuota, Suspend
from tauraft.server.state_machine import Machine, Registry, levels
from tauraft.server.state_machine.upgrades import activation
from tauraft.server.state_machine.upgrades.rows import why_not_after
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Put
from tests.primitives.harness import Harness
from tests.server.state_machine.upgrades.desks import (
    NAME,
    PORTION_S,
    SMALL_PORTION_ROWS,
    Count,
    Desk,
    First,
    Forget,
    Note,
    Second,
    Take,
    Write,
    activate,
    finish,
    started,
    use_small_portions,
    version_of,
)

NOTES = {str(key): Note(f"a{key % 3}", f"note {key}") for key in range(200)}


@pytest.fixture(autouse=True)
def _small_portions(monkeypatch):
    use_small_portions(monkeypatch)


def upgraded(fsm, **options):
    """Upgrade a new replica to ``fsm``, and return it with the plugin's errors."""
    replica, errors = started(fsm, **options), []
    replica.machine.diagnostics.on_plugin_error = errors.append
    activate(replica, fsm)
    finish(replica)
    return replica, errors


def test_a_migration_runs_in_bounded_batches_and_resumes_from_a_snapshot():
    replica, progress = started(Second), [0]
    activate(replica, Second)
    while version_of(replica) == 1:
        progress.append(replica.machine.system.migrations[NAME].done)
        before = replica.machine.row_digests()
        replica.restore()
        assert replica.machine.row_digests() == before
        assert replica.machine.state.paused == NAME, "a snapshot from a migration must keep the plugin paused"
        replica.advance(PORTION_S)
    assert len(progress) > 4
    assert all(0 < after - before <= SMALL_PORTION_ROWS for before, after in pairwise(progress))
    replica.restore()
    assert dict(replica.fsm(Second).notes) == NOTES
    assert replica.fsm(Second).by_author.count("a1") == 67
    assert not replica.machine.system.migrations


def test_the_garbage_collector_walks_neither_the_old_table_nor_the_new_index_during_a_migration(monkeypatch):
    monkeypatch.setattr("tauraft.fsm.tables.LARGE_MAP_ROWS", 10)
    replica = started(Second)
    activate(replica, Second)
    replica.advance(PORTION_S)
    successor = replica.machine.state.successor
    old, entries = successor.old.notes.rows, successor.new.by_author._complete_entries().rows
    assert old and entries
    assert not gc.is_tracked(old) and not gc.is_tracked(entries)


def test_a_snapshot_that_began_during_the_migration_stays_valid_after_it():
    replica = started(Second)
    activate(replica, Second)
    view = replica.machine.freeze()
    finish(replica)
    replica.open().run(Write(0, "later/change"))
    loaded = Machine(replica.registry)
    loaded.load(
        SnapshotMeta(view.index, view.term, view.membership), view.extra, [r for s in view.slices(99) for r in s]
    )
    replica.machine = loaded
    finish(replica)
    assert dict(replica.fsm(Second).notes) == NOTES


def test_a_snapshot_from_a_migration_at_level_4_needs_both_versions_except_for_a_restore():
    replica = started(Second, level=4)
    activate(replica, Second)
    replica.registry = Registry([First])
    with pytest.raises(PluginMissing, match="version 2"):
        replica.restore()
    replica.registry.keeps_unknown = True
    replica.restore()
    with pytest.raises(PluginMissing, match="version 2"):
        replica.advance(1)
    replica.machine.begin_anew(10**6, raises_ids=False)
    finish(replica)
    assert (version_of(replica), replica.query(Count())) == (1, 200)


@pytest.mark.parametrize("level", [2, 3, 4])
def test_an_upgrade_keeps_the_rows_of_an_unchanged_table(level):
    class Same(First, version=2):
        pass

    replica, errors = upgraded(Same, rows=3, level=level)
    assert (version_of(replica), replica.query(Count()), errors) == (2, 3, [])


@pytest.mark.parametrize(
    ("row", "fits"),
    [(tuple[int | None], True), (tuple[str], False), (tuple[int, int], False), (tuple[int, ...], False)],
)
def test_below_level_3_a_tuple_must_keep_its_length_and_its_items_must_fit(row, fits):
    class Old(FSM, name=NAME):
        rows: Table[int, tuple[int]]

    class New(FSM, name=NAME, version=2):
        rows: Table[int, row]

    assert (not why_not_after(New, Old, 2)) == fits


def migrating(convert, **options):
    class Next(Desk, FSM, name=NAME, version=2, **options):
        notes: Table[int, str]
        write = First.write

        @migrates(First, "notes")
        def migrate(self, key, text, context):
            return convert(self, key, text, context) if key == 150 else (key, text)

    return Next


@pytest.mark.parametrize(
    ("convert", "message"),
    [
        (lambda self, key, text, context: 1 / 0, "division by zero"),
        (lambda self, key, text, context: None, "would discard the row"),
        (lambda self, key, text, context: text, "must return (new key, new row)"),
        (lambda self, key, text, context: (0, text), "would overwrite another row"),
        (lambda self, key, text, context: (context.read(First).notes.clear(), (key, text))[1], "must not change"),
        (lambda self, key, text, context: (self.line.update({1: Ticket(1, 1, 1)}), (key, text))[1], "must not change"),
    ],
    ids=["raises", "no result", "no key", "same key", "old table", "shared table"],
)
def test_a_migration_that_fails_late_leaves_the_old_version_as_it_was(convert, message):
    replica, errors = upgraded(migrating(convert))
    assert message in str(errors[0])
    assert errors[0].__notes__ == [f"while migrating the row 150 of {NAME}/notes"]
    assert replica.machine.row_digests()[NAME] == started().machine.row_digests()[NAME]
    assert replica.machine.system.trials[NAME].failure == activation.NOT_MIGRATED
    assert replica.open().run(Write(1, "a/b")).value == 1
    activate(replica, replica.registry.class_of(NAME, 2))  # a duplicate proposal
    assert not replica.machine.state.paused


def test_drops_allows_a_migration_to_discard_rows():
    fsm = migrating(lambda self, key, text, context: None, drops=("notes",))
    assert set(range(200)) - set(upgraded(fsm)[0].fsm(fsm).notes) == {150}


def test_rows_can_move_to_another_table_and_be_summed_up():
    class Next(First, version=2):
        archive: Table[tuple[str, int], str]
        totals: Table[str, int]

        @migrates(First, "notes", into="archive")
        def move(self, key, text, context):
            self.totals[text[:2]] = self.totals.get(text[:2], 0) + 1
            return (text[:2], key), text[3:]

    fsm = upgraded(Next)[0].fsm(Next)
    assert (len(fsm.notes), len(fsm.archive), fsm.archive["a2", 5]) == (0, 200, "note 5")
    assert dict(fsm.totals) == {"a0": 67, "a1": 67, "a2": 66}


@pytest.mark.parametrize(("level", "index_rows"), [(levels.LOGS_EFFECTS - 1, 200), (levels.NEWEST, 0)])
def test_a_new_field_or_stored_index_is_added_by_a_batched_migration(level, index_rows):
    @dataclass(frozen=True)
    class Longer(Note):
        is_read: bool = False

    class Indexed(Second, version=3):
        by_text: Index[str, str, Note] = Index("notes", lambda note: note.text, unique=True)

    class Widened(Indexed, version=4, drops=("by_author", "by_text")):
        notes: Table[str, Longer]

    replica = started(Second, Indexed, Widened, level=level)
    for fsm in (Second, Indexed, Widened):
        activate(replica, fsm)
        assert sum(row.total for row in replica.machine.system.migrations.values()) == (
            index_rows if fsm is Indexed else 200
        )
        finish(replica)
        if fsm is Indexed:
            replica.open().run(Write(7, "new/text"))
            indexed = replica.fsm(fsm)
            assert indexed.by_text.get("text") == indexed.by_author.get("new") == ("7", Note("new", "text"))
            assert len(indexed.by_text) == len(indexed.by_author) == 200
    assert replica.fsm(Widened).notes["7"] == Longer("new", "text")
    assert [table.name for table in replica.machine.tables if table.owner == NAME] == [f"{NAME}/line", f"{NAME}/notes"]


def test_a_shared_table_forgets_the_new_index_if_the_last_step_fails():
    class Next(First, version=2):
        by_text: Index[str, int, str] = Index("notes", lambda text: text, unique=True)

        def upgrade(self, from_version, context):
            raise ValueError

    replica, _ = upgraded(Next)
    assert replica.open().run(Write(1, "a0/note 0")).value == 1


def test_the_staged_rows_take_no_quota_from_other_plugins():
    replica = started(Second, KeyValue)
    replica.system(SetQuota(replica.machine.tables.size_bytes() + 3_000, False))
    activate(replica, Second)
    replica.advance(3 * PORTION_S)
    assert replica.open().run(Put("key", b"value")).value
    assert replica.machine.state.paused


@pytest.mark.parametrize("command", [Retire(NAME), Suspend(NAME, 1, "a test")], ids=["retired", "suspended"])
def test_retiring_or_suspending_the_plugin_ends_its_migration(command):
    replica = started(Second)
    activate(replica, Second)
    waiting = replica.open().run(Write(1, "a/b"))
    replica.system(command)
    replica.restore()
    finish(replica)
    assert waiting.is_done
    assert not any(table.is_staged for table in replica.machine.tables)


def test_a_version_does_not_inherit_migrations_and_cannot_skip_their_source():
    class Third(Second, version=3):
        pass

    class Fourth(Third, version=4):
        @migrates(Third, "notes")
        def again(self, key, note, context):
            return key, note

    assert declared_migrations(Third) == ()
    assert "add Third to the plugin's state machines" in why_not_after(Fourth, Second)


def test_a_migration_needs_cluster_level_4():
    replica = started(Second, level=3)
    activate(replica, Second)
    assert (version_of(replica), replica.machine.state.paused) == (1, "")


class NoTimers(First, version=2):
    forget = None


class NoWaits(First, version=2):
    take = leave = None


class NoLine(First, version=2, drops=("line",)):
    line: Table[int, Ticket[int]]


@pytest.mark.parametrize(
    ("fsm", "commands", "message"),
    [
        (NoTimers, [Forget(1, after_s=60)], "Forget (timers: 1)"),
        (NoWaits, [Take(), Take()], "Take (unacknowledged answers: 1), Take (waiting callers: 1)"),
        (NoLine, [Take(), Take()], "lose the tickets of Take (waiting callers: 1)"),
    ],
)
def test_a_version_that_would_lose_work_in_flight_is_refused_with_its_names(fsm, commands, message):
    replica, errors = started(fsm), []
    replica.machine.diagnostics.on_plugin_error = errors.append
    for command in commands:
        replica.open().run(command)
    activate(replica, fsm)
    assert message in str(errors[0])
    assert (version_of(replica), replica.machine.system.trials[NAME].failure) == (1, activation.IN_FLIGHT)


def test_upgrade_may_replace_the_timers_whose_command_is_removed():
    class Next(NoTimers, version=2):
        def upgrade(self, from_version, context):
            context.cancel("1")

    replica = started(Next)
    replica.open().run(Forget(1, after_s=60))
    activate(replica, Next)
    assert version_of(replica) == 2


class NoWithdraws(First, version=2):
    leave = None


def test_a_version_without_the_withdraws_handler_of_a_waiting_command_is_refused():
    replica = started(NoWithdraws, rows=1)
    holder, waiter = replica.open(), replica.open()
    holder.run(Take())
    waiter.run(Take())
    activate(replica, NoWithdraws)
    assert version_of(replica) == 1


@dataclass(frozen=True)
class Probe(Command[int], fsm="test.old"):
    pass


def test_a_plugin_may_have_a_method_named_indexes():
    class Old(FSM, name="test.old"):
        @applies(Probe)
        def put(self, command, context):
            return len(self._indexes())

        def _indexes(self):
            return ["by_owner"]

    assert Harness(Old, level=3).open().run(Probe()).value == 1


def test_a_plugin_may_have_a_constant_named_migrations():
    class Old(FSM, name="test.old"):
        _migrations: ClassVar[tuple[str, ...]] = ("a", "b")

        @applies(Probe)
        def put(self, command, context):
            return len(self._migrations)

    assert Harness(Old, level=3).open().run(Probe()).value == 2


@pytest.mark.parametrize("level", [3, 4])
def test_a_plugin_that_sets_indexes_in_its_constructor_still_upgrades(level):
    class Old(FSM, name="test.old"):
        rows: Table[int, int]

        def __init__(self):
            self._indexes = ("by_owner", "by_state")

    class New(Old, version=2):
        pass

    replica = Harness(Old, New, activate=False, level=level)
    activate(replica, Old)
    activate(replica, New)
    assert replica.machine.system.manifest["test.old"].version == 2


def test_a_failed_upgrade_at_level_2_stores_the_name_of_its_own_exception():
    @dataclass(frozen=True)
    class BadRow(Exception):
        key: int

    class Old(FSM, name="test.old"):
        rows: Table[int, int]

    class New(Old, version=2):
        def upgrade(self, from_version, context):
            raise BadRow(1)

    replica = Harness(Old, New, activate=False, level=2)
    activate(replica, Old)
    activate(replica, New)
    assert replica.machine.system.trials["test.old"].failure == "BadRow"


def test_an_index_that_is_declared_again_is_rebuilt_with_its_new_function():
    class Next(Second, version=3):
        by_author: Index[str, str, Note] = Index("notes", lambda note: note.author.upper())

    replica = started(Second, Next, rows=3)
    activate(replica, Second)
    activate(replica, Next)
    assert ("A1" in replica.fsm(Next).by_author, "a1" in replica.fsm(Next).by_author) == (True, False)
