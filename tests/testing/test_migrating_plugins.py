"""The test kit drives migrations and checks indexes, and operators see a migration's progress."""

import subprocess
import sys
import time
from datetime import timedelta
from itertools import count
from uuid import uuid4

import pytest
import trio

from tauraft.fsm import Index, Table, applies, migrates
from tauraft.server.administration.measurements import measurements
from tauraft.server.state_machine.upgrades import activation
from tauraft.server.state_machine.upgrades.rows import STALLING_ROWS
from tauraft.testing import FSMViolation, MemoryCluster, SimulatedCluster, check_fsm
from tauraft.testing.fsm_player import Player
from tests.docs.pages import ROOT
from tests.server.state_machine.upgrades.desks import NAME, Count, Fill, First, Second, Take, Write

SEEN = []
NUMBERS = count()
WARNING = f"upgrade() of {NAME} version 2 goes through the rows of notes"


def next_number():
    return next(NUMBERS)


class ReadsTheClock(First, version=2):
    @migrates(First, "notes")
    def convert(self, key, text, context):
        return key, f"{text} {time.time()}" if key == 7 else text


class KeepsAList(First, version=2):
    @migrates(First, "notes")
    def convert(self, key, text, context):
        SEEN.append(key)
        return key, text


class Numbers(First, version=2):
    @migrates(First, "notes")
    def convert(self, key, text, context):
        return next_number(), text


class UnstableIndex(First, version=2):
    by_number: Index[int, int, str] = Index("notes", lambda text: next(NUMBERS))


class IndexesTheTime(First, version=2):
    by_year: Index[int, int, str] = Index("notes", lambda text: int(time.time()) // 10**9)


class SchedulesInItsUpgrade(First, version=2):
    def upgrade(self, from_version, context):
        context.schedule("stamp", timedelta(0), SchedulesInItsUpgrade.stamp())

    @applies
    def stamp(self, context) -> None:
        self.notes[0] = str(uuid4())


class Collides(First, version=2):
    @migrates(First, "notes")
    def convert(self, key, text, context):
        return 0, text


class Iterates(First, version=2):
    lengths: Table[int, int]

    def upgrade(self, from_version, context):
        self.lengths[0] = sum(len(text) for text in self.notes.values())


class LooksUp(First, version=2):
    def upgrade(self, from_version, context):
        self.notes[0] = self.notes.get(1, "")


def check(fsm, examples=5, rows=8):
    samples = {(Fill, "count"): [1], (Write, "text"): ["ann/hello"]}
    scenario = [Fill(rows), Take()]
    return check_fsm(fsm, upgrade_from=First, scenario=scenario, samples=samples, examples=examples)


@pytest.mark.slow
def test_check_fsm_interrupts_a_migration_with_other_steps_and_finishes_it(monkeypatch):
    during, players, play = set(), set(), Player.play

    def noting(player, step):
        players.add(player)
        if player.is_migrating:
            during.add(type(step).__name__)
        return play(player, step)

    monkeypatch.setattr(Player, "play", noting)
    report = check(Second, examples=15)
    assert {"@migrates(notes)", "Write"} <= set(report.reached)
    assert {"Send", "Leave", "GiveUp"} <= during
    assert not any(player.is_migrating for player in players)


def test_check_fsm_reports_a_migration_that_never_ran():
    report = check_fsm(Second, examples=1, samples={(Fill, "count"): [1]})
    assert report.unreached["@migrates(notes)"] == "never ran: pass First as upgrade_from="


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fsm", "message"),
    [
        (ReadsTheClock, "^clock: "),
        (IndexesTheTime, "^clock: "),
        (KeepsAList, "^state: a handler changed the global SEEN"),
        (Numbers, "^determinism: "),
        (UnstableIndex, "^determinism: .*the function of the index by_number"),
    ],
)
def test_check_fsm_finds_a_nondeterministic_migration_or_index(fsm, message):
    with pytest.raises(FSMViolation, match=message):
        check(fsm)


def test_a_command_that_an_upgrade_schedules_need_not_be_deterministic():
    assert {"upgrade", "stamp"} <= set(check(SchedulesInItsUpgrade).reached)


def test_check_fsm_reports_a_migration_whose_keys_collide():
    assert "would overwrite another row" in check(Collides).crashes["the upgrade"]


@pytest.mark.slow
@pytest.mark.parametrize(("fsm", "is_warned"), [(Iterates, True), (LooksUp, False)])
def test_the_kit_warns_if_upgrade_iterates_over_a_table(fsm, is_warned, capsys):
    check(fsm)
    assert (WARNING in capsys.readouterr().err) == is_warned
    with SimulatedCluster(replicas=1, plugins=[First]) as cluster:
        cluster.client().submit(Fill(2))
        cluster.upgrade([First, fsm])
    assert (WARNING in capsys.readouterr().err) == is_warned


@pytest.mark.slow
def test_pytest_shows_the_warning_and_passes_with_warnings_as_errors(tmp_path):
    test = tmp_path / "test_upgrade.py"
    test.write_text(f"import {__name__} as kit\ndef test_upgrade(): kit.check(kit.Iterates)\n", encoding="utf-8")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-W",
        "error",
        "-c",
        "pyproject.toml",
        "-p",
        "no:cacheprovider",
        "-p",
        "tests.tiers",  # registers this module's markers
        str(test),
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert WARNING in done.stdout.partition("slow plugin upgrades")[2]


@pytest.mark.parametrize(("rows", "is_warned"), [(STALLING_ROWS, True), (10, False)])
@pytest.mark.slow
def test_the_trial_warns_in_the_status_if_upgrade_would_stall_the_cluster(rows, is_warned):
    with SimulatedCluster(replicas=1, plugins=[First]) as cluster:
        client = cluster.client()
        client.submit(Fill(rows))
        cluster.upgrade([First, Iterates])
        assert any(WARNING in text and "@migrates" in text for text in client.status().warnings) == is_warned


@pytest.mark.slow
def test_a_simulated_upgrade_waits_while_the_migration_makes_progress(monkeypatch):
    monkeypatch.setattr(activation, "BETWEEN_PORTIONS_NS", 40 * 10**9)
    with SimulatedCluster(replicas=1, plugins=[First]) as cluster:
        cluster.client().submit(Fill(1_200))
        cluster.upgrade([First, Second])
        assert cluster.client().submit(Write(0, "ann/hello")) == 2


def test_a_memory_cluster_with_several_versions_runs_the_newest():
    with MemoryCluster(plugins=[First, Second]) as cluster:
        assert cluster.submit(Write(0, "ann/hello")) == 2
        assert cluster.query(Count()) == 1


def metrics_of(cluster):
    async def read():
        return {one.name: one.value for one in measurements(cluster.world.leader.replica)}

    return cluster._do(read)


@pytest.mark.slow
def test_a_migrating_cluster_shows_its_progress_and_is_healthy(monkeypatch):
    monkeypatch.setattr(activation, "BETWEEN_PORTIONS_NS", 60 * 10**9)
    monkeypatch.setattr("tauraft.testing.simulated_cluster.wait_for_activation", lambda world: trio.sleep(10))
    with SimulatedCluster(plugins=[First]) as cluster:
        client = cluster.client()
        client.submit(Fill(500))
        urgent = [one for one in client.examine().findings if one.is_urgent]
        cluster.upgrade([First, Second])
        line = f"{NAME} is being migrated to version 2: 250 of 500 rows (50%)"
        assert [text.partition(";")[0] for text in client.status().warnings if NAME in text] == [line]
        findings = client.examine().findings
        assert sum(line in one.text for one in findings) == 1
        assert [one for one in findings if one.is_urgent] == urgent
        metrics = metrics_of(cluster)
        assert metrics["tauraft_migration_progress_ratio"] == 0.5
        assert (metrics["tauraft_is_ready"], metrics["tauraft_is_suspended"]) == (1, 0)
        cluster.advance(61)
        assert "tauraft_migration_progress_ratio" not in metrics_of(cluster)
