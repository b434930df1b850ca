"""A cluster that misses releases ends with the rows of one that installed each, or keeps its version (SAFETY 66)."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

import pytest

from tauraft.fsm import FSM, Command, Index, Table, applies, migrates
from tauraft.testing import SimulatedCluster, UpgradeFailed

NAME = "acme.gpus"


@dataclass(frozen=True)
class Grant(Command[None], fsm=NAME):
    gpus: int


@dataclass(frozen=True)
class Revoke(Command[None], fsm=NAME, by_timer=True):
    pass


class First(FSM, name=NAME):
    gpus: Table[str, int]

    @applies(Grant)
    def grant(self, command, context):
        self.gpus["vision"] = command.gpus
        context.schedule("revoke", timedelta(seconds=100), Revoke())

    @applies(Revoke)
    def revoke(self, command, context):
        self.gpus["vision"] = 0


class Doubles(First, version=2):
    def upgrade(self, from_version, context):
        self.gpus["vision"] *= 2


class Declares(First, version=2):
    @migrates(First, "gpus")
    def double(self, team, gpus, context):
        return team, 2 * gpus


class Fails(First, version=2):
    def upgrade(self, from_version, context):
        raise ValueError("no such team")


def after(second, does_its_work=False):
    class Third(second, version=3):
        notes: Table[str, str]

        def upgrade(self, from_version, context):
            if second is not Fails:
                self.notes["upgraded"] = "yes"
            if does_its_work and from_version == 1:
                self.gpus["vision"] *= 2

    return Third


@pytest.fixture
def cluster():
    with SimulatedCluster(plugins=[First], replicas=1) as cluster:
        cluster.client().submit(Grant(8))
        yield cluster


def gpus(cluster):
    return cluster.active_version(NAME), cluster.client().browse("acme_gpus_gpus").items[0]["value"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "release",
    [
        [Doubles, after(Doubles)],
        [Declares, after(Declares)],
        [after(Doubles, does_its_work=True)],
        [Fails, after(Fails, does_its_work=True)],
    ],
    ids=["upgrade", "migrates", "done by the later version", "repaired by the later version"],
)
def test_the_upgrade_of_a_skipped_version_runs_once(cluster, release):
    cluster.upgrade([First, *release])
    assert gpus(cluster) == (3, 16)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "message"),
    [
        ([after(Doubles)], "version 2, which changes gpus; add Doubles"),
        ([after(Declares)], "version 2, which migrates gpus; add Declares"),
        ([Fails, after(Fails)], r"version 2, which fails \(ValueError: no such team"),
    ],
    ids=["upgrade is not installed", "migration is not installed", "upgrade fails"],
)
def test_a_version_that_relies_on_work_that_never_ran_stays_inactive(cluster, release, message):
    with pytest.raises(UpgradeFailed, match=message):
        cluster.upgrade([First, *release])
    assert gpus(cluster) == (1, 8)


def test_a_version_that_waits_for_a_timer_becomes_active_by_itself(cluster):
    class Second(First, version=2):
        revoke = None

    with pytest.raises(UpgradeFailed, match=r"Revoke \(timers: 1\).*tries again by itself"):
        cluster.upgrade([First, Second])
    cluster.advance(200)
    assert gpus(cluster) == (2, 0)


@dataclass(frozen=True)
class Share(Command[None], fsm=NAME):
    team: str
    gpus: int


@dataclass(frozen=True)
class Sweep(Command[None], fsm=NAME, by_timer=True):
    pass


class Gpus(FSM, name=NAME):
    gpus: Table[str, int]

    @applies(Share)
    def grant(self, command, context):
        self.gpus[command.team] = command.gpus


def after_upgrade(first, release, table, advance_s=0):
    """Return the active version, and the rows of ``table`` unless version 1 is still active."""
    with SimulatedCluster(plugins=[first], replicas=1) as cluster:
        client = cluster.client()
        client.submit(Share("vision", 8))
        client.submit(Share("idle", 0))
        with suppress(UpgradeFailed):
            cluster.upgrade([first, *release])
        cluster.advance(advance_s)
        version = cluster.active_version(NAME)
        if version == 1:
            return "refused"
        return version, {row["key"]: row["value"] for row in cluster.client().browse(f"acme_gpus_{table}").items}


def test_a_version_that_fails_is_not_skipped_by_one_that_drops_its_source():
    class Moves(Gpus, version=2):
        shares: Table[str, float]

        def upgrade(self, from_version, context):
            for team, gpus in self.gpus.items():
                self.shares[team] = 1 / gpus  # fails on one row

    class Tidies(Moves, version=3, drops=("gpus",)):
        settings: Table[str, int]

        def upgrade(self, from_version, context):
            self.settings["limit"] = 4

    assert after_upgrade(Gpus, [Moves, Tidies], "shares") == "refused"


def test_a_version_that_fails_is_not_skipped_by_a_later_class_of_its_own():
    class Millis(Gpus, version=2):
        def upgrade(self, from_version, context):
            for team, gpus in list(self.gpus.items()):
                self.gpus[team] = 1000 * gpus * gpus // gpus  # fails on one row

    class Third(FSM, name=NAME, version=3):
        gpus: Table[str, int]  # in thousandths since version 2
        notes: Table[str, str]

        @applies(Share)
        def grant(self, command, context):
            self.gpus[command.team] = 1000 * command.gpus

    assert after_upgrade(Gpus, [Millis, Third], "gpus") == "refused"


def test_a_missing_version_is_not_skipped_by_a_class_of_its_own_that_drops_its_source():
    class Third(FSM, name=NAME, version=3, drops=("gpus",)):
        shares: Table[str, float]  # version 2, which is not in the package, filled this

    assert after_upgrade(Gpus, [Third], "shares") == "refused"


def test_a_missing_version_is_not_skipped_by_one_that_adds_a_row_to_its_target():
    class Moves(Gpus, version=2, drops=("gpus",)):
        shares: Table[str, float]

        def upgrade(self, from_version, context):
            for team, gpus in context.read(Gpus).gpus.items():
                self.shares[team] = float(gpus)

    class Third(Moves, version=3, drops=("gpus",)):
        def upgrade(self, from_version, context):
            self.shares["default"] = 1.0

    assert after_upgrade(Gpus, [Third], "shares") == "refused"


class Indexed(FSM, name=NAME):
    gpus: Table[str, int]
    by_size: Index[int, str, int] = Index("gpus", lambda gpus: gpus)

    @applies(Share)
    def grant(self, command, context):
        self.gpus[command.team] = command.gpus


def test_the_work_of_a_missing_version_is_noticed_in_a_plugin_with_an_index():
    class Doubles(Indexed, version=2):
        def upgrade(self, from_version, context):
            self.gpus["vision"] *= 2

    class Third(Doubles, version=3):
        notes: Table[str, str]

        def upgrade(self, from_version, context):
            self.notes["upgraded"] = "yes"

    assert after_upgrade(Indexed, [Third], "gpus") == "refused"  # as it is without the index


def test_a_missing_version_that_does_nothing_may_be_skipped_in_a_plugin_with_an_index():
    class Idle(Indexed, version=2):
        def upgrade(self, from_version, context):
            pass

    class Third(Idle, version=3):
        def upgrade(self, from_version, context):
            pass

    assert after_upgrade(Indexed, [Third], "gpus") != "refused"


def test_a_version_that_brings_back_a_timers_handler_becomes_active():
    class Sweeps(Gpus, version=1):
        def grant(self, command, context):
            self.sweep(Sweep(), context)

        @applies(Sweep)
        def sweep(self, command, context):
            context.schedule("sweep", timedelta(seconds=20), Sweep())

    class Forgets(Sweeps, version=2):
        sweep = None

    class Repairs(Sweeps, version=3):
        pass

    assert after_upgrade(Sweeps, [Forgets, Repairs], "gpus", advance_s=100) != "refused"
