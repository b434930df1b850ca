"""A plugin's release can be held, abandoned and rolled back until its version is active (SAFETY 93 to 95)."""

from contextlib import closing, contextmanager

import pytest
import trio

from tauraft.core import MembershipChange, Step, StepKind
from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import FSM, Context, Index, Table, answers, applies, migrates
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Transaction
from tauraft.server.replica import HealthState, ObservedHealth
from tauraft.server.replica.maintenance import migrator
from tauraft.server.replica.maintenance.old_plugin_versions import OldVersions
from tauraft.server.state_machine import levels
from tauraft.testing import SimulatedCluster, UpgradeFailed

NAME, ROWS = "test.sums", 8
HELD = ((NAME, 1),)


class Released(FSM, name=NAME):
    sums: Table[int, int]

    @applies
    def add(self, context: Context, key: int) -> int:
        self.sums[key] = self.sums.get(key, 0) + 1
        return self.version

    @answers
    def total(self) -> int:
        return sum(self.sums.values())


class First(FSM, name=NAME):
    """Version 1 as the next release has it, with two new parameters."""

    sums: Table[int, int]

    @applies
    def add(self, context: Context, key: int, amount: int = 1) -> int:
        self.sums[key] = self.sums.get(key, 0) + amount
        return self.version

    @answers
    def total(self, times: int = 1) -> int:
        return times * sum(self.sums.values())


class Second(First, version=2):
    by_sum: Index[int, int, int] = Index("sums", lambda total: total)

    @migrates(First, "sums")
    def copy(self, key, total, context):
        return key, total

    @applies
    def greet(self, context: Context) -> int:
        return self.version

    @answers
    def indexed(self) -> int:
        return len(self.by_sum)


class Third(Second, version=3):
    @migrates(Second, "sums")
    def keep(self, key, total, context):
        return key, total


class FailsAtTheSwitch(Second, version=2):
    def upgrade(self, from_version, context):
        assert self.sums[5] != 2


class FailsAtARow(First, version=2):
    @migrates(First, "sums")
    def keep(self, key, total, context):
        assert total != 2
        return key, total


@pytest.fixture(autouse=True)
def _long_migrations(monkeypatch):
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.successor.PORTION_ROWS", 1)
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.activation.BETWEEN_PORTIONS_NS", 500_000_000)
    monkeypatch.setattr(OldVersions, "_has_reliable_rows", lambda self: False)  # Restarts must replay the log.


@contextmanager
def filled(replicas):
    with SimulatedCluster(replicas=replicas, plugins=[Released]) as cluster:
        with closing(cluster.client()) as client:
            for key in range(ROWS):
                client.submit(Released.add(key))
        yield cluster


@pytest.fixture
def cluster():
    with filled(1) as cluster:
        yield cluster


def install(cluster, *plugins, held=(), number=0):
    node = cluster.world.nodes[number]
    node.plugins, node.max_versions = plugins, held
    cluster.restart(number)


def wait_for(cluster, condition, number=0):
    for _ in range(300):
        cluster.advance(0.05)
        if (replica := cluster.world.nodes[number].replica) and condition(replica.machine):
            return
    raise AssertionError("the condition did not come true")


def is_migrating(machine):
    return machine.conversion.row is not None and machine.conversion.row.done > 0


def is_upgraded(machine):
    return not machine.outdated_plugins() and not machine.state.paused


def warnings_of(cluster):
    return " ".join(text for text in cluster.client().status().warnings if NAME in text)


def check_rollback(cluster, total=ROWS):
    cluster.world.nodes[0].max_versions = ()
    cluster.upgrade([Released])
    client = cluster.client()
    assert (client.submit(Released.add(0)), client.query(Released.total())) == (1, total + 1)
    assert not warnings_of(cluster)


@pytest.fixture
def with_learner(monkeypatch):
    """A cluster of a voter and a learner, with their numbers."""
    monkeypatch.setattr("tauraft.server.replica.maintenance.offers.DEAD_LEARNER_NS", 5_000_000_000)
    with filled(2) as cluster:
        cluster.world.max_voters, voter = 1, cluster.leader

        async def demote():
            leader, other = (cluster.world.nodes[number].replica for number in (voter, 1 - voter))
            leader.maintenance.membership._max_voters = 1
            leader.intake.propose_change(MembershipChange((Step(StepKind.ADD_LEARNER, other.roster.me),)))

        cluster._do(demote)
        cluster.advance(3)
        install(cluster, First, Second, number=voter)
        yield cluster, voter, 1 - voter


@pytest.mark.slow
def test_a_version_waits_for_a_learner_until_it_is_dead(with_learner):
    cluster, voter, learner = with_learner
    cluster.advance(8)
    assert "it is missing on" in warnings_of(cluster)
    assert not cluster.world.leader.replica.machine.system.trials
    cluster.kill(learner)
    wait_for(cluster, is_upgraded, voter)


@pytest.mark.slow
def test_the_hold_of_a_dead_learner_stays(with_learner):
    cluster, _, learner = with_learner
    install(cluster, First, Second, held=HELD, number=learner)
    cluster.advance(3)
    cluster.kill(learner)
    cluster.advance(15)
    assert cluster.active_version(NAME) == 1


def test_a_held_plugin_refuses_what_the_old_package_could_not_read(cluster):
    install(cluster, First, Second, held=HELD)
    client = cluster.client()
    cluster.advance(2)
    nested = [Transaction((encode_message(one),)) for one in (First.add(0, 5), First.total(2), Second.indexed())]
    for command in (First.add(0, 5), Second.greet(), *nested):
        with pytest.raises(InvalidCommand, match="held at version 1 by max_versions on node-0"):
            client.submit(command)
    with pytest.raises(InvalidCommand, match="held at version 1"):
        client.query(Second.indexed())
    assert client.submit(First.add(0)) == 1
    assert "You can still roll back" in warnings_of(cluster)
    check_rollback(cluster, ROWS + 1)


def test_a_canary_refuses_a_new_command_that_its_leader_does_not_know():
    with filled(3) as cluster:
        number = next(number for number, node in enumerate(cluster.world.nodes) if not node.replica.roster.is_leader)
        install(cluster, First, Second, number=number)
        cluster.advance(2)
        with pytest.raises(InvalidCommand, match="what the next version is waiting for"):
            cluster.client(replica=number).submit(Second.greet())


def test_a_hold_after_the_switch_reports_that_a_rollback_is_impossible(cluster):
    cluster.upgrade([First, Second])
    install(cluster, First, Second, held=HELD)
    cluster.advance(2)
    assert "asks for version 1, but you can no longer roll back" in warnings_of(cluster)
    assert "You can still roll back" not in warnings_of(cluster)


def test_a_hold_does_not_undo_an_upgrade(cluster):
    cluster.upgrade([First, Second])
    install(cluster, First, Second, held=HELD)
    assert cluster.client().submit(Second.greet()) == 2
    with pytest.raises(Refused, match="cannot be undone"):
        cluster.client().abandon_upgrade(NAME)


@pytest.mark.parametrize(
    ("method", "message", "answer"),
    [("submit", Second.greet(), 2), ("submit", First.add(0, 5), 2), ("query", Second.indexed(), ROWS)],
)
def test_a_message_of_the_new_version_waits_for_it(cluster, method, message, answer):
    install(cluster, First, Second)
    client = cluster.client()
    assert (cluster.active_version(NAME), getattr(client, method)(message)) == (1, answer)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_rollback_abandons_the_migration_and_the_upgrade_can_follow(cluster, has_snapshot):
    install(cluster, First, Second)
    wait_for(cluster, is_migrating)
    if has_snapshot:
        cluster._do(cluster.world.nodes[0].replica.compaction.take)
    assert "abandon-upgrade" in warnings_of(cluster)
    check_rollback(cluster)
    cluster.upgrade([First, Second])
    assert cluster.client().query(Second.indexed()) == ROWS


@pytest.mark.usefixtures("old_levels")
def test_a_migration_that_the_rise_to_level_8_interrupts_begins_again(monkeypatch):
    monkeypatch.setattr(levels, "NEWEST", levels.LOGS_EFFECTS - 1)
    with filled(1) as cluster:
        install(cluster, First, Second)
        wait_for(cluster, is_migrating)
        cluster.world.nodes[0].newest_level = levels.LOGS_EFFECTS
        cluster.restart(0)
        wait_for(cluster, lambda machine: machine.state.level == levels.LOGS_EFFECTS)
        assert cluster.active_version(NAME) == 1
        wait_for(cluster, is_upgraded)
        assert cluster.client().query(Second.indexed()) == ROWS


@pytest.mark.parametrize("fsm", [FailsAtARow, FailsAtTheSwitch])
def test_a_failed_upgrade_leaves_a_log_that_the_old_package_replays(cluster, fsm):
    install(cluster, First, fsm)
    client = cluster.client()
    wait_for(cluster, lambda machine: machine.system.trials)
    client.submit(First.add(5))  # The trial's copy does not have this change.
    wait_for(cluster, lambda machine: machine.system.trials[NAME].failure)
    check_rollback(cluster, ROWS + 1)


def test_a_failed_trial_is_repeated_without_a_restart(cluster):
    cluster.client().submit(Released.add(5))
    with pytest.raises(UpgradeFailed, match="resume-plugin"):
        cluster.upgrade([First, FailsAtARow])
    client = cluster.client()
    client.submit(First.add(5))
    client.resume_plugin(NAME)
    wait_for(cluster, is_upgraded)


@pytest.mark.parametrize("by_later_version", [False, True])
def test_an_abandoned_upgrade_outlasts_restarts_until_it_is_resumed_or_replaced(cluster, by_later_version):
    install(cluster, First, Second)
    wait_for(cluster, is_migrating)
    client = cluster.client()
    client.submit_soon(First.add(0))
    assert [cluster.client().abandon_upgrade(NAME) for _ in range(2)] == [1, 1]
    assert client.query(First.total()) == ROWS + 1
    cluster.restart(0)
    cluster.advance(8)
    assert "an operator abandoned" in warnings_of(cluster)
    if by_later_version:
        cluster.upgrade([First, Second, Third])
    else:
        cluster.client().resume_plugin(NAME)
    wait_for(cluster, is_upgraded)


@pytest.mark.parametrize("step", ["trial", "switch"])
def test_a_version_waits_for_space_in_the_quota(cluster, step):
    client = cluster.client()
    client.kv.put("ballast", bytes(1 << 20))
    if step == "trial":
        client.set_quota(1 << 20)
    install(cluster, First, Second)
    if step == "switch":
        wait_for(cluster, is_migrating)
        client.set_quota(1 << 20)
    cluster.advance(7)
    assert ("of the quota are free" if step == "trial" else "would exceed its quota") in warnings_of(cluster)
    client.set_quota(2 << 20)
    wait_for(cluster, is_upgraded)


@pytest.mark.slow
def test_a_member_that_is_rolled_back_too_late_recovers_with_the_new_package():
    with filled(3) as cluster:
        for number in range(3):
            install(cluster, First, Second, number=number)
        wait_for(cluster, is_migrating)
        leader, late = cluster.leader, (cluster.leader + 1) % 3
        index = cluster._do(cluster.world.nodes[late].replica.compaction.take)
        cluster.advance(1.2)
        cluster.partition({late})
        install(cluster, Released, number=late)
        wait_for(cluster, lambda machine: machine.conversion.lacks_rows, late)
        compaction = cluster.world.nodes[late].replica.compaction

        async def ask_for_a_snapshot():
            compaction._wanted.set()

        cluster._do(ask_for_a_snapshot)
        wait_for(cluster, is_upgraded, leader)
        assert cluster.world.nodes[late].replica.log.snapshot.index == index
        assert cluster.world.nodes[late].replica.machine.applied_index > index
        install(cluster, First, Second, number=late)
        cluster.heal()
        assert cluster.client(late).query(Second.indexed()) == ROWS


@pytest.mark.slow
def test_a_member_that_loads_a_large_snapshot_does_not_end_the_migration(monkeypatch):
    monkeypatch.setattr("tauraft.server.replica.snapshots.rows.LARGE_BYTES", 0)
    monkeypatch.setattr("tauraft.core.log._CACHED_ENTRIES", 1)
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.activation.BETWEEN_PORTIONS_NS", 1_500_000_000)
    with filled(3) as cluster:
        for number in range(3):
            install(cluster, First, Second, number=number)
        wait_for(cluster, is_migrating)
        late = (cluster.leader + 1) % 3
        leader, snapshots = cluster.world.leader.replica, cluster.world.nodes[late].replica.snapshots
        trial, open_snapshot = leader.machine.conversion.row.trial, snapshots._open_patiently

        async def open_slowly(meta):
            await trio.sleep(1)
            return await open_snapshot(meta)

        async def compact():
            leader.log.store.compact_prefix(await leader.compaction.take())

        snapshots._open_patiently = open_slowly
        cluster.partition({late})
        cluster.advance(3.5)
        cluster._do(compact)
        cluster.heal()
        wait_for(cluster, lambda machine: machine.state.is_discarded, late)
        wait_for(cluster, lambda machine: not machine.state.is_discarded, late)
        assert leader.machine.conversion.row.trial == trial
        wait_for(cluster, is_upgraded, late)


@pytest.mark.slow
def test_a_migration_is_abandoned_if_a_member_converts_rows_differently():
    class Edited(First, version=2):
        @migrates(First, "sums")
        def keep(self, key, total, context):
            return key, -total

    with filled(3) as cluster:
        for number in range(3):
            install(cluster, First, FailsAtARow, number=number)
        wait_for(cluster, is_migrating)
        install(cluster, First, Edited, number=(cluster.leader + 1) % 3)
        assert cluster.client().submit(First.add(0)) == 1


@pytest.mark.parametrize(
    ("state", "factor"),
    [(HealthState.HEALTHY, 1), (HealthState.UNREACHABLE, 1), (HealthState.CATCHING_UP, migrator.CATCH_UP_FACTOR)],
)
def test_the_rest_after_a_portion_follows_its_duration_and_lets_a_member_catch_up(state, factor):
    assert [migrator.rest_ns(took_ns, [ObservedHealth(state)]) for took_ns in (1, 7)] == [factor, 7 * factor]
