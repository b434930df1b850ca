"""Tests rolling upgrades of a plugin in a busy cluster, and replicas that lack the new version. Covers: SAFETY 27."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count, pairwise

import pytest
import trio

from tauraft.core.membership import MembershipChange, Step, StepKind
from tauraft.errors import InvalidCommand, PluginMissing, Refused, TauraftError
from tauraft.fsm import FSM, Command, Context, Table
from tauraft.server.administration import report
from tauraft.simulator.world import SimulatedNode, World
from tauraft_primitives.kv.messages import Put
from tests.simulator.plugin_upgrades import (
    BOTH,
    NAME,
    Add,
    TallyV1,
    TallyV2,
    Upgrades,
    hold_trials,
    is_serving,
    restart_with,
    results_of,
    started,
    upgraded_without,
    version_of,
)
from tests.tiers import seeds

pytestmark = pytest.mark.untimed


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5, before_soak=1))
@pytest.mark.simulation
async def test_a_rolling_upgrade_runs_once_while_commands_go_on(world: World, seed: int) -> None:
    world.snapshot_commands = world.random.choice((5, 1_000))
    await started(world)
    sums: list[int] = []
    async with world.client() as client, trio.open_nursery() as nursery:
        await client.opened()

        async def work() -> None:
            while True:
                sums.append(await client.submit(Add("a")))
                await trio.sleep(0.05)

        nursery.start_soon(work)
        for node in world.nodes:
            await trio.sleep(1)
            assert {version_of(other) for other in world.nodes} == {1}, "activated before every voter has it"
            await restart_with(node, BOTH)
            await is_serving(world, node)
        await world.wait_until(lambda: all(version_of(node) == 2 for node in world.nodes))
        await trio.sleep(1)
        assert await client.query(Upgrades()) == 1
        nursery.cancel_scope.cancel()
    # The sum grows by 1 before the upgrade and by 10 after it. The unit changes exactly once.
    steps = [after - before for before, after in pairwise(sums)]
    changes = [place for place, step in enumerate(steps) if step not in (1, 10)]
    assert len(changes) == 1
    place = changes[0]
    assert set(steps[:place]) == {1}
    assert set(steps[place + 1 :]) <= {10}
    assert sums[place + 1] == 10 * (sums[place] + 1)
    world.observe()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.simulation
async def test_a_replica_without_the_plugin_version_stops_applying_but_stores_entries_and_never_leads(
    world: World, seed: int
) -> None:
    laggard = world.nodes[seed]
    await upgraded_without(world, laggard)
    laggard.start()
    await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())
    replica = laggard.replica
    assert replica is not None
    missing = replica.availability.missing_plugin
    assert isinstance(missing, PluginMissing)
    assert NAME in str(missing)
    assert "version 2" in str(missing)
    assert missing.package == __name__.partition(".")[0]
    assert version_of(laggard) == 1
    stopped_at = replica.machine.applied_index
    others = [node for node in world.nodes if node is not laggard]
    await warned(others, f"lacks {NAME} version 2", "cannot lead")
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    with pytest.raises(Refused, match="lacks a plugin"):
        await leader.administration.call("transfer_leadership", {"to": laggard.peer_id})
    leader.replica.raft.transfer(replica.roster.me)  # as a leader of an earlier release would
    leader.replica.intake.wake()
    await trio.sleep(2)
    assert not replica.roster.is_leader, "not even when it is asked to"

    async with world.client() as client:
        await client.opened()
        before = replica.raft.log.stable
        # With another voter down, every commit and every election needs the laggard.
        leader = await world.wait_for_leader()
        await leader.kill()
        for _ in range(5):
            await client.submit(Add("a"), timeout_s=30)
        await trio.sleep(2)
        assert not replica.roster.is_leader
        assert replica.raft.log.stable > before
        assert replica.machine.applied_index == stopped_at
        leader.start()
        await is_serving(world, leader)

        await restart_with(laggard, BOTH)  # install the missing version
        await world.wait_until(lambda: laggard.replica is not None and version_of(laggard) == 2)
        await is_serving(world, laggard)
    world.observe()


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.simulation(seed=0)
async def test_a_founder_without_its_plugin_still_counts_although_it_was_once_alone(
    world: World, monkeypatch: pytest.MonkeyPatch, has_snapshot: bool
) -> None:
    """A sole member takes early snapshots, so its newest one may be older than all the other members."""
    founder, *others = world.nodes
    record = world.founding_record
    alone = (record(founder, world.namespace).me,)
    monkeypatch.setattr(world, "founding_record", lambda *arguments: replace(record(*arguments), founders=alone))
    world.plugins = (TallyV1,)
    world.start_all()
    await world.wait_until(lambda: founder.replica is not None and version_of(founder) == 1)
    if has_snapshot:
        await founder.replica.compaction.take()
    for node in others:
        founder.replica.intake.propose_change(MembershipChange((Step(StepKind.ADD_VOTER, node.replica.roster.me),)))
        await trio.sleep(3)
    world.plugins = ()
    await restart_with(founder, ())
    await trio.sleep(5)
    assert founder.is_running and founder.replica.availability.missing_plugin and not founder.replica.roster.is_leader
    leader = await world.wait_for_leader()
    # As its node does after asking a member.
    founder.replica.inbox.member_filter.introduce(node.peer_id for node in others)
    await next(node for node in others if node is not leader).kill()
    async with world.client(home=leader) as client:
        await client.opened()
        assert await client.submit(Add("a"), timeout_s=30) == 1


@pytest.mark.simulation(seed=0)
@pytest.mark.slow
async def test_a_voter_that_blocks_the_election_is_named_and_installing_its_package_loses_nothing(world: World) -> None:
    laggard = world.nodes[0]
    await upgraded_without(world, laggard)
    laggard.start()
    await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())
    await warned(world.nodes[1:], f"lacks {NAME} version 2")
    leader = await world.wait_for_leader()
    other = next(node for node in world.nodes if node not in (laggard, leader))
    async with world.client(home=leader, ttl_s=600) as client:
        await client.opened()
        world.network.set_faults(leader.peer_id, other.peer_id, loss=1.0)
        assert await client.submit(Add("a")) == 10  # only the leader and the laggard have this entry
        client.kill()
    await leader.kill()
    await trio.sleep(10)
    assert world.leader is None and other.replica is not None and laggard.replica is not None
    name = other.replica.roster.name_of(laggard.replica.roster.me)
    assert other.replica.availability.unavailable_reason.endswith(f"install the missing package on {name}")
    await restart_with(laggard, BOTH)
    await is_serving(world, other)
    async with world.client(home=other) as client:
        await client.opened()
        assert await client.submit(Add("a")) == 20


@pytest.mark.slow
@pytest.mark.simulation(seed=3)
async def test_a_replica_keeps_voting_after_a_snapshot_of_a_plugin_version_it_lacks(world: World) -> None:
    world.snapshot_commands = 5
    laggard = world.nodes[0]
    await upgraded_without(world, laggard)
    async with world.client() as client:
        await client.opened()
        for _ in range(30):
            await client.submit(Add("a"))
        laggard.start()
        await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())
        leader = await world.wait_for_leader()
        await leader.kill()
        total = await client.submit(Add("a"), timeout_s=30)
        assert total == 310
        assert laggard.replica is not None
        assert not laggard.replica.roster.is_leader


async def with_snapshots_of_both(world: World) -> None:
    world.snapshot_commands = 5
    world.plugins = BOTH
    world.start_all()
    await world.wait_for_leader()
    async with world.client() as client:
        await client.opened()
        for _ in range(20):
            await client.submit(Add("a"))


@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_a_member_downgraded_below_its_snapshots_plugin_version_still_votes(world: World) -> None:
    await with_snapshots_of_both(world)
    laggard = world.nodes[0]
    await restart_with(laggard, (TallyV1,))
    await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())
    async with world.client() as client:
        leader = await world.wait_for_leader()
        await leader.kill()
        for _ in range(20):  # enough commands to trigger more snapshots
            await client.submit(Add("a"), timeout_s=30)
        leader.start()
        await is_serving(world, leader)
    assert laggard.replica is not None and not laggard.replica.roster.is_leader
    await restart_with(laggard, BOTH)
    await is_serving(world, laggard)
    world.observe()


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_lone_voter_refuses_a_downgrade_below_its_snapshots_plugin_version(world: World) -> None:
    await with_snapshots_of_both(world)
    stopped: list[BaseException] = []
    world.may_stop = lambda node, error: node.is_doomed or stopped.append(error) is None
    await restart_with(world.nodes[0], (TallyV1,))
    await world.nodes[0].ended()
    (refusal,) = stopped
    while isinstance(refusal, BaseExceptionGroup):
        refusal = refusal.exceptions[0]
    assert isinstance(refusal, PluginMissing)
    await restart_with(world.nodes[0], BOTH)
    await is_serving(world, world.nodes[0])


@pytest.mark.simulation(seed=0)
async def test_a_command_of_a_plugin_that_was_never_active_is_refused(world: World) -> None:
    @dataclass(frozen=True, slots=True)
    class Other(Command[int], fsm="acme.other"):
        pass

    await started(world)
    async with world.client() as client:
        await client.opened()
        with pytest.raises(TauraftError) as refused:
            await client.submit(Other())
        assert isinstance(refused.value, InvalidCommand)


def broken(how: str) -> type[FSM]:
    """Return a version 2 whose ``upgrade`` raises if ``how`` is "raises", and is nondeterministic otherwise."""

    class Broken(TallyV2, name=NAME, version=2):
        sums: Table[str, int]
        upgraded: Table[int, int]

        def upgrade(self, from_version: int, context: Context) -> None:
            if how == "raises":
                self.sums["a"] = self.sums["not there"]
            self.sums["drawn"] = next(DRAWN)

        add = TallyV2.add

    return Broken


DRAWN = count()


async def warned(nodes: Sequence[SimulatedNode], *words: str) -> None:
    """Wait until each node reports a warning that contains all of ``words``."""

    def says(node: SimulatedNode) -> bool:
        assert node.replica is not None
        return any(all(word in text for word in words) for text in report.warnings(node.replica))

    await nodes[0].world.wait_until(lambda: all(map(says, nodes)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "why"), [("raises", "KeyError: 'not there'"), ("differs", "gives different states on")]
)
@pytest.mark.simulation(seed=2)
async def test_a_version_that_fails_its_trial_is_not_activated_until_it_is_fixed(
    world: World, how: str, why: str
) -> None:
    await started(world)
    async with world.client() as client:
        await client.opened()
        for node in world.nodes:
            await restart_with(node, (TallyV1, broken(how)))
            await is_serving(world, node)
        await warned(world.nodes, f"{NAME} version 2 is not active, and version 1 stays in use", why)
        assert await client.submit(Add("a")) == 1
        assert {version_of(node) for node in world.nodes} == {1}
        for node in world.nodes:
            await restart_with(node, BOTH)
            await is_serving(world, node)
        await world.wait_until(lambda: all(version_of(node) == 2 for node in world.nodes))
        assert await client.submit(Add("a")) == 20
    world.observe()


@pytest.mark.simulation(seed=4)
@pytest.mark.slow
async def test_activation_waits_for_a_voter_that_crashed_during_the_trial(
    world: World,
) -> None:
    await started(world)
    first, second, last = world.nodes
    for node in (first, second):
        await restart_with(node, BOTH)
        await is_serving(world, node)
    hold_trials(first)
    await restart_with(last, BOTH)
    await world.wait_until(lambda: len(results_of(second)) == 2)
    await first.kill()
    await trio.sleep(30)
    assert version_of(second) == 1
    first.start()
    await world.wait_until(lambda: all(node.replica is not None and version_of(node) == 2 for node in world.nodes))
    world.observe()


@pytest.mark.slow
@pytest.mark.simulation(seed=5)
async def test_a_voter_without_the_version_compacts_its_log_with_received_snapshots(world: World) -> None:
    world.snapshot_commands = 50
    laggard = world.nodes[0]
    await upgraded_without(world, laggard)
    laggard.start()
    await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())
    assert laggard.replica is not None
    log = laggard.replica.raft.log
    async with world.client() as client:
        await client.opened()
        for _ in range(2):
            for _ in range(200):
                await client.submit(Add("a"))
            await world.wait_until(lambda: log.last_index - log.snapshot_meta().index < 100)
    assert log.last_index + 1 - log.first_index < 300, "it begins at the snapshot before the newest one"
    assert len(laggard.disk.list_directory("/node/snapshots")) <= 4, "and older ones go too"
    await restart_with(laggard, BOTH)
    await is_serving(world, laggard)
    assert version_of(laggard) == 2
    world.observe()


@pytest.mark.slow
@pytest.mark.simulation(seed=6)
async def test_large_commands_trigger_compaction_on_a_voter_without_the_version(world: World) -> None:
    """If only the number of entries triggered compaction, 10,000 commands of 1 MiB would fill the laggard's disk."""
    world.snapshot_commands = 200
    laggard = world.nodes[0]
    await upgraded_without(world, laggard)
    laggard.start()
    await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())

    async def put(count: int) -> None:
        async with world.client() as client:
            await client.opened()
            for _ in range(count):
                await client.submit(Put("k", bytes(100_000)))
        await trio.sleep(1.1)  # the laggard requests a snapshot at most once a second

    def entries_kept() -> int:
        assert laggard.replica is not None
        log = laggard.replica.raft.log
        return log.last_index - log.first_index

    for _ in range(6):
        await put(25)
    await world.wait_until(lambda: entries_kept() < 60)
    for _ in range(8):  # frequent restarts, so that no single process receives many bytes
        await put(10)
        await restart_with(laggard, (TallyV1,))
        await world.wait_until(lambda: laggard.replica is not None and laggard.replica.availability.stopped.is_set())
    await world.wait_until(lambda: entries_kept() < 60)
