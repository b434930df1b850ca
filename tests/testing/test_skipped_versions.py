"""A cluster that misses releases ends with the rows of one that installed each, or keeps its version (SAFETY 66)."""

from dataclasses import dataclass
from datetime import timedelta

import pytest

from tauraft.fsm import FSM, Command, Table, applies, migrates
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
def test_the_work_of_a_missed_version_is_done_once(cluster, release):
    cluster.upgrade([First, *release])
    assert gpus(cluster) == (3, 16)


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
