"""What a plugin declares either runs or is refused, and correct plugins that look similar are accepted (SAFETY 92)."""

import logging
from contextlib import suppress

import pytest

from tauraft.fsm import FSM, Command, Context, Index, Table, applies, migrates
from tauraft.fsm.declarations.mistakes import mistakes_of
from tauraft.records import dataclass
from tauraft.testing import FSMViolation, MemoryCluster, check_fsm
from tests.primitives.harness import Harness
from tests.server.state_machine.upgrades.desks import activate, finish, trial_error

NAME = "test.shop"


@dataclass(frozen=True)
class Fill(Command[None], fsm=NAME):
    pass


class Shop:
    users: Table[int, str]
    orders: Table[int, int]
    by_name: Index[str, int, str] = Index("users", str, unique=True)

    @applies(Fill)
    def fill(self, command, context):
        self.users.update({1: "Ann", 2: "", 3: "Bob"})
        self.orders.update({10: 1, 11: 7})


class First(Shop, FSM, name=NAME):
    pass


def before(*fsms, **options):
    """Return a replica with rows that has gone through all of ``fsms`` but the last."""
    replica = Harness(First, *fsms, activate=False, **options)
    activate(replica, First)
    replica.open().run(Fill())
    for fsm in fsms[:-1]:
        upgrade(replica, fsm)
    return replica


def upgrade(replica, fsm):
    """Activate ``fsm`` without a trial, as a replay does, and return the active state machine."""
    activate(replica, fsm)
    replica.restore()
    finish(replica)
    return replica.fsm(First)


def hiding(method):
    return lambda self, *arguments: method(self, *arguments)


class Filtering:
    @migrates(First, "users", discards=True)
    def clean(self, key, name, context):
        return (key, name) if name else None


class Filters(Filtering, First, version=2):
    pass


# Mistakes.


class Misspelt(First, version=2):
    def upgarde(self, old, context):
        self.orders.clear()


class Lazy(First, version=2):
    @hiding
    def upgrade(self, from_version, context):
        yield self.orders.clear()


class SameName(First, version=2):
    @migrates(First, "users")
    def convert(self, key, name, context):
        return key, name.lower()

    @migrates(First, "orders")
    def convert(self, key, user, context):  # noqa: F811 (this is the mistake)
        return -key, user


class Hidden(First, version=2):
    @hiding
    @migrates(First, "users")
    def convert(self, key, name, context):
        return key, name.lower()


class NoReturn(First, version=2):
    @migrates(First, "users", discards=True)
    def convert(self, key, name, context):
        if name:
            name.lower()


class LosesIndex(Filtering, First, version=2, drops=("users",)):
    users: Table[int, str]


class Overrides(Filters, version=3):
    def clean(self, key, name, context):
        return key, name.lower()


class NamesFirst(Filters, version=3):
    @migrates(First, "users")
    def clean(self, key, name, context):
        return key, name.lower()


class SharesAndDrops(Filtering, Shop, FSM, name=NAME, version=3, drops=("users", "by_name")):
    users: Table[int, str]


class OnlyFillsADict(First, version=2):
    @migrates(First, "users", discards=True)
    def convert(self, key, name, context):
        if not name:
            return
        row = {}
        row["name"] = name


class MovesFromFirst(Filters, version=3, drops=("users",)):
    people: Table[int, str]

    @migrates(First, "users", into="people", discards=True)
    def move(self, key, name, context):
        return (key, name) if name else None


class LosesIndexOfMixin(Filtering, Shop, FSM, name=NAME, version=2, drops=("users",)):
    users: Table[int, str]


WRONG = [
    ([Misspelt], r"nothing calls Misspelt.upgarde\(\); name it upgrade"),
    ([Lazy], "async or a generator"),
    ([SameName], "migration of users in SameName.convert"),
    ([Hidden], "@migrates as its first decorator"),
    ([NoReturn], "would discard all of users"),
    ([LosesIndex], "removes the index by_name"),
    ([Filters, Overrides], "needs its own @migrates"),
    ([Filters, NamesFirst], r"@migrates\(Filters, 'users'\)"),
    ([Filters, SharesAndDrops], r"@migrates\(Filters, 'users'\)"),
    ([OnlyFillsADict], "would discard all of users"),
    ([Filters, MovesFromFirst], r"@migrates\(Filters, 'users'\)"),
    ([LosesIndexOfMixin], "removes the index by_name"),
]
each_mistake = pytest.mark.parametrize(("fsms", "message"), WRONG, ids=[fsms[-1].__name__ for fsms, _ in WRONG])


@each_mistake
def test_the_trial_and_check_fsm_refuse_a_mistake_in_the_same_words(fsms, message):
    with pytest.raises(FSMViolation, match=message) as found:
        check_fsm(fsms[-1], upgrade_from=[First, *fsms][-2], scenario=[Fill()], examples=2)
    assert found.value.rule == "declaration"
    assert str(found.value).splitlines()[-1].strip() in trial_error(before(*fsms), fsms[-1])


@each_mistake
def test_a_log_that_activates_a_version_with_a_mistake_still_replays(fsms, message):
    assert type(upgrade(before(*fsms, level=4), fsms[-1])) is fsms[-1]


@pytest.mark.parametrize("second", [Misspelt, Lazy, Hidden])
def test_a_version_with_a_mistake_cannot_be_skipped(second):
    class Third(second, version=3):
        def upgrade(self, from_version, context):
            pass

    assert "version 2, which is refused" in trial_error(before(Third), Third)


def test_a_table_that_is_renamed_twice_needs_a_migration_from_its_second_name():
    class Second(First, version=2, drops=("users",)):
        guests: Table[int, str]
        move = migrates(First, "users", into="guests")(lambda self, key, name, context: (key, name))

    class Third(Second, version=3, drops=("users", "guests")):
        people: Table[int, str]
        move = MovesFromFirst.move

    class Mended(Third, version=3, drops=Third.drops):
        rename = migrates(Second, "guests", into="people")(lambda self, key, name, context: (key, name))

    assert "@migrates(Second, 'guests')" in trial_error(before(Second, Third), Third)
    assert trial_error(before(Second, Mended), Mended) == ""


class SetsUp(Shop, FSM, name=NAME):
    def upgrade(self, from_version, context):
        self.users[0] = "root"


def test_a_new_cluster_runs_a_version_with_a_mistake_and_warns():
    with MemoryCluster(plugins=[LosesIndex]) as cluster:
        cluster.submit(Fill())
        assert any("removes the index by_name" in warning for warning in cluster.status().warnings)


def test_check_fsm_refuses_an_upgrade_method_in_version_1():
    with pytest.raises(FSMViolation, match="version 1 has no earlier version"):
        check_fsm(SetsUp)


# Correct plugins that look like mistakes.


class Inherits(Filters, version=3):
    pass


class SharesMixin(Filtering, Shop, FSM, name=NAME, version=3):
    pass


class Copies(Filters, version=3):
    @migrates(First, "users", discards=True)
    def shortcut(self, key, name, context):
        return (key, name) if name else None


class FromBoth(Filters, version=3):
    @migrates(First, "users")
    @migrates(Filters, "users")
    def convert(self, key, name, context):
        return key, name.lower()


class RemovesMigration(Filtering, First, version=2):
    clean = None


class HasHelper(First, version=2):
    def _upgrade(self, user, context):
        self.users[user] += "+"

    @applies
    def promote(self, context: Context, user: int) -> None:
        self._upgrade(user, context)


class StoresRowsItself(First, version=2):
    buyers: Table[int, int]

    @migrates(First, "orders", discards=True)
    def convert(self, key, user, context):
        self._count(user)

    def _count(self, user):
        self.buyers[user] = self.buyers.get(user, 0) + 1


class FindsNothingToStore(First, version=2):
    @migrates(First, "orders", discards=True)
    def convert(self, key, user, context):
        if key > 100:
            self.orders[key] = user


class UsesLambda(First, version=2):
    convert = migrates(First, "orders", discards=True)(lambda self, key, user, _: (key, user) if key > 100 else None)


class HasProperty(First, version=2):
    def upgraded(self, low, high):
        return self.users.count(low, high)

    @property
    def early_users(self):
        return self.upgraded(0, 100)


class AllHaveExpired(First, version=2):
    @migrates(First, "orders", discards=True)
    def convert(self, key, user, context):
        return (key, user) if key > 100 else None


class DropsIndexToo(Filtering, First, version=2, drops=("users", "by_name")):
    users: Table[int, str]


class ReadsConverted(First, version=2):
    @migrates(First, "users", discards=True)
    def deduplicate(self, key, name, context):
        self.orders[100 + key] = key
        return None if name.lower() in self.by_name else (key, name.lower())

    @migrates(First, "orders", discards=True)
    def discard_orphans(self, key, user, context):
        return (key, user) if user in self.users else None


@pytest.mark.parametrize(
    "fsm",
    [
        *(Inherits, SharesMixin, Copies, FromBoth, RemovesMigration, HasHelper),
        *(
            StoresRowsItself,
            HasProperty,
            FindsNothingToStore,
            UsesLambda,
            AllHaveExpired,
            DropsIndexToo,
            ReadsConverted,
        ),
    ],
)
def test_a_correct_version_that_resembles_a_mistake_passes_its_trial(fsm):
    assert trial_error(before(fsm) if fsm.version == 2 else before(Filters, fsm), fsm) == ""


@pytest.mark.parametrize(("annotation", "is_refused"), [(int, False), ("int", False), (str, True), ("Unknown", True)])
def test_a_migration_that_is_annotated_with_an_earlier_row_type_is_a_shortcut(annotation, is_refused):
    class Second(First, version=2):
        orders: Table[int, str]

    class Third(Second, version=3):
        @migrates(First, "orders")
        def convert(self, key, user: annotation, context):
            return key, str(user)

    assert bool(mistakes_of(Third, Second)) == is_refused


def test_version_1_may_have_an_upgrade_method_that_is_empty_shared_or_a_handler():
    class Empty(Shop, FSM, name=NAME):
        def upgrade(self, from_version, context):
            """Do nothing."""

    class Mixin(Shop):
        def upgrade(self, from_version, context):
            self.orders.clear()

    class Shared(Mixin, FSM, name=NAME):
        pass

    class Handles(FSM, name=NAME):
        upgrade = Shop.fill

    assert [mistakes_of(fsm) for fsm in (Empty, Shared, Handles)] == [[], [], []]


# Tables that are not converted yet.


def reading(read):
    class Reads(First, version=2):
        @migrates(First, "orders", discards=True)
        def discard_orphans(self, key, user, context):
            return (key, user) if key == 10 or read(self) else None

        @migrates(First, "users")
        def convert(self, key, name, context):
            return key, name.lower()

    return Reads


def read_and_catch(fsm):
    with suppress(Exception):
        return fsm.users[1]


READS = {
    "in": lambda fsm: 1 in fsm.users,
    "get": lambda fsm: fsm.users.get(1),
    "truth": lambda fsm: fsm.users,
    "iteration": lambda fsm: any(fsm.users),
    "index": lambda fsm: "ann" in fsm.by_name,
    "caught": read_and_catch,
}


@pytest.mark.parametrize("read", READS)
def test_a_migration_cannot_read_a_table_that_is_not_converted_yet(read, monkeypatch):
    monkeypatch.setattr(
        "tauraft.server.state_machine.upgrades.successor.PORTION_ROWS", 1
    )  # the read follows a restart from a snapshot
    fsm = reading(READS[read])
    active = upgrade(before(fsm), fsm)
    assert (active.version, len(active.orders)) == (1, 2)


def test_a_migration_cannot_read_a_table_whose_rows_have_moved():
    class Moves(First, version=2):
        people: Table[int, str]

        @migrates(First, "users", into="people")
        def move(self, key, name, context):
            return key, name

        discard_orphans = ReadsConverted.discard_orphans

    assert "reads self.users while users is moved" in trial_error(before(Moves), Moves)


def test_at_level_4_a_migration_may_read_an_unconverted_table():
    fsm = reading(READS["in"])
    active = upgrade(before(fsm, level=4), fsm)
    assert (active.version, len(active.orders)) == (2, 1)


# Discarded rows.


def test_discards_keeps_the_indexes_of_the_table():
    assert list(upgrade(before(Filters), Filters).by_name.range()) == [(1, "Ann"), (3, "Bob")]


def test_discards_must_be_a_bool():
    with pytest.raises(TypeError, match="discards must be True or False"):
        migrates(First, "users", discards=("users",))


@pytest.mark.parametrize(
    ("fsm", "severity", "rows"),
    [
        (Filters, logging.WARNING, "users 3 -> 2, orders 2 -> 2"),
        (StoresRowsItself, logging.INFO, "users 3 -> 3, orders 2 -> 0, buyers 0 -> 2"),
    ],
)
def test_the_trial_logs_the_rows_of_each_table(fsm, severity, rows, caplog):
    with caplog.at_level(logging.INFO, "tauraft.node"):
        trial_error(before(fsm), fsm)
    line = f"trial of {NAME} version 2: rows before and after the upgrade: {rows}"
    assert ("tauraft.node", severity, line) in caplog.record_tuples


def test_check_fsm_reports_the_rows_of_each_table(capsys):
    report = check_fsm(Filters, upgrade_from=First, scenario=[Fill()], examples=2)
    assert report.rows == {"users": (3, 2), "orders": (2, 2)}
    assert str(report).endswith("users 3 -> 2, orders 2 -> 2")
    assert "users 3 -> 2" in capsys.readouterr().err
