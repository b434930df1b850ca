"""A migration that the leader drives leaves no trace before its switch (SAFETY 94)."""

from dataclasses import replace

import pytest

from tauraft.limits import SECOND_NS
from tauraft.protocol.system import AbandonUpgrade, Activate, BeginMigration, Suspend, TryVersion
from tauraft.server.state_machine.upgrades.activation import ABANDONED, RAISED
from tests.server.state_machine.upgrades.desks import (
    NAME,
    Note,
    Second,
    Take,
    Write,
    finish,
    started,
    use_small_portions,
    version_of,
)


@pytest.fixture(autouse=True)
def _small_portions(monkeypatch):
    use_small_portions(monkeypatch)


class Picky(Second, version=2):
    def upgrade(self, from_version, context):
        self.notes["new"] = self.notes.pop("0")
        self.notes["1"] = Note("upgrade", str(context.new_revision()))
        assert context.term == 1


def converted(replica=None):
    """Return a replica that has converted all rows, and the commands that switch and abandon."""
    replica = replica or started(Picky)
    digest = replica.registry.digest_of(NAME, 2)
    replica.system(TryVersion(NAME, 2, digest))
    trial = replica.machine.system.trials[NAME].number
    replica.system(BeginMigration(NAME, trial, "", True))
    while portion := replica.machine.conversion.next_portion():
        replica.system(portion)
    return replica, {2: Activate(NAME, 2, digest, "", trial), 1: AbandonUpgrade(NAME, trial, 2, digest, "")}


def rehearse(replica, term):
    machine = replica.machine
    machine.conversion.rehearse(machine.applied_index + 1, term, "leader")
    return machine.conversion.objection


def test_staged_rows_count_less_than_written_rows_towards_the_next_snapshot():
    replica = started(Picky)
    written = replica.machine.counts.changed_rows
    converted(replica)
    assert written / 5 < replica.machine.counts.changed_rows - written < written * 0.6


def test_a_rehearsal_sees_the_term_of_the_switch():
    assert rehearse(converted()[0], term=2)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("term", [1, 2], ids=["passed", "failed"])
def test_a_member_that_has_rehearsed_can_follow_either_decision_of_the_next_leader(term, version):
    (former, commands), (other, _) = converted(), converted()
    dropped = []
    former.machine.activation.on_dropped = dropped.extend
    assert bool(rehearse(former, term)) == (term == 2)
    assert not dropped
    for replica in (former, other):
        replica.system(commands[version])
        finish(replica)
        assert version_of(replica) == version
    assert former.machine.row_digests() == other.machine.row_digests()


def test_the_switch_runs_at_the_time_of_its_rehearsal():
    replica, commands = converted(started(Picky, rows=2))
    machine, session = replica.machine, replica.open(ttl_s=1)
    rehearsed_at = machine.state.now_ns, machine.state.wall_ns
    replica.now_ns += SECOND_NS
    replica.wall_ns += SECOND_NS
    replica.system(commands[2])
    assert (version_of(replica), (machine.state.now_ns, machine.state.wall_ns)) == (2, rehearsed_at)
    assert machine.sessions.get(session.id) is not None


def test_the_digests_cover_the_old_rows_and_not_the_staged_ones():
    before = started(Picky, rows=2).machine.row_digests()[NAME]
    assert converted(started(Picky, rows=2))[0].machine.row_digests()[NAME] == before


@pytest.mark.parametrize(
    ("failure", "version", "is_tried"), [(ABANDONED, 2, False), (ABANDONED, 3, True), (RAISED, 2, True)]
)
def test_a_new_trial_begins_unless_an_operator_has_abandoned_that_version(failure, version, is_tried):
    replica, commands = converted(started(Picky, rows=2))
    replica.system(replace(commands[1], failure=failure))
    finish(replica)
    trials = []
    replica.machine.manifest.on_trial = trials.append
    replica.system(TryVersion(NAME, version, commands[1].digest))
    assert bool(trials) == is_tried


def test_a_delayed_trial_does_not_keep_a_migration_from_being_abandoned():
    replica, commands = converted(started(Picky, rows=2))
    replica.system(TryVersion(NAME, 2, commands[1].digest))
    replica.system(commands[1])
    finish(replica)
    assert version_of(replica) == 1


def test_an_upgrade_resumes_a_suspended_plugin_and_delivers_what_it_missed():
    replica = started(Picky, rows=2)
    holder = replica.open()
    holder.run(Take())
    waiting = replica.open().run(Take())
    replica.system(Suspend(NAME, 1, "test"))
    holder.end()
    replica.system(converted(replica)[1][2])
    finish(replica)
    assert waiting.value
    replica.restore()
    assert replica.open().run(Write(0, "a/b")).value == 2
