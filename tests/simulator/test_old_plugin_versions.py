"""Tests that a plugin's old class can be removed as soon as the status says so. Covers: SAFETY 62."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest
import trio

from tauraft.core import Member, MembershipChange, Step, StepKind
from tauraft.fsm import Context
from tauraft.protocol.system import Activate, Retire
from tauraft.server.administration import report
from tauraft.server.replica import Replica
from tauraft.server.replica.maintenance.offers import DEAD_LEARNER_NS
from tauraft.server.replica.maintenance.old_plugin_versions import OldVersions
from tauraft.simulator.world import SimulatedNode, World, run_world
from tauraft.storage.snapshot_store import Manifest, SnapshotStore
from tests.simulator.helpers import make_full, make_room
from tests.simulator.plugin_upgrades import BOTH, NAME, Add, TallyV1, TallyV2, is_serving, restart_with, version_of

pytestmark = pytest.mark.untimed

NEW = (TallyV2,)  # it is not a subclass of the old version


def replica_of(node: SimulatedNode) -> Replica:
    assert node.replica is not None
    return node.replica


def snapshots_of(node: SimulatedNode) -> Sequence[Manifest]:
    return SnapshotStore("/node/snapshots", files=node.disk).list()


def needed_by(node: SimulatedNode) -> list[str] | None:
    return None if node.replica is None else report.old_versions_needed_by(node.replica).get(NAME)


async def add(world: World, home: SimulatedNode | None = None) -> int:
    async with world.client(home=home) as client:
        await client.opened()
        total: int = await client.submit(Add("a"))
        return total


async def start_with_a_row(world: World) -> list[SimulatedNode]:
    """Start a cluster of up to three voters that runs version 1, and return them. Any further node stays outside."""
    voters = world.nodes[:3]
    world.clusters[world.namespace] = bytes(16), tuple(Member(node.peer_id, node.incarnation) for node in voters)
    world.plugins, world.max_voters = (TallyV1,), 3
    for node in voters:
        node.start()
    await world.wait_for_leader()
    assert await add(world) == 1
    return voters


async def upgrade(world: World, nodes: Sequence[SimulatedNode], plugins: Sequence[object] = BOTH) -> None:
    for node in nodes:
        await restart_with(node, plugins)
    await world.wait_until(lambda: all(node.is_up for node in nodes))


async def join(world: World, node: SimulatedNode, plugins: Sequence[object]) -> None:
    leader = await world.wait_for_leader()
    step = Step(StepKind.ADD_LEARNER, Member(node.peer_id, node.incarnation))
    replica_of(leader).intake.propose_change(MembershipChange((step,)))
    node.plugins = plugins
    node.start()
    await is_serving(world, node)


async def until_removable(world: World, asked: SimulatedNode) -> None:
    with trio.fail_after(30):
        while needed_by(asked) != []:
            await trio.sleep(0.005)


async def cut_power_and_start(world: World, nodes: Sequence[SimulatedNode], plugins: Sequence[object]) -> None:
    for node in nodes:
        await node.cut_power()
    for node in nodes:
        node.plugins = plugins
        node.start()


async def must_all_serve(world: World, nodes: Sequence[SimulatedNode], total: int = 20) -> None:
    assert await add(world) == total
    for node in nodes:
        await is_serving(world, node)
        assert replica_of(node).availability.missing_plugin is None


async def run_slowly(work: Callable[[], object]) -> object:
    await trio.sleep(0.05)
    result = work()
    await trio.sleep(0.05)
    return result


STEPS: dict[str, Callable[[SimulatedNode], bool]] = {
    "before the first snapshot": lambda node: version_of(node) == 2 and not snapshots_of(node),
    "during the first snapshot": lambda node: "tmp-1" in node.disk.list_directory("/node/snapshots"),
    "after the first snapshot": lambda node: len(snapshots_of(node)) == 1,
    "after the second snapshot": lambda node: (
        len(snapshots_of(node)) == 2 and NAME not in replica_of(node).health.remarks.cleared
    ),
    "after the log is compacted": lambda node: NAME in replica_of(node).health.remarks.cleared,
}


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("step", STEPS)
def test_after_a_power_cut_at_any_step_the_old_class_still_becomes_removable(step: str, replicas: int) -> None:
    async def story(world: World) -> None:
        nodes = await start_with_a_row(world)
        await upgrade(world, nodes)
        replica_of(nodes[0]).snapshots.run_in_worker = run_slowly
        with trio.fail_after(30):
            while not STEPS[step](nodes[0]):
                await trio.sleep(0.005)
        await cut_power_and_start(world, nodes, BOTH)
        await until_removable(world, nodes[-1])
        await cut_power_and_start(world, nodes, NEW)
        await must_all_serve(world, nodes)

    run_world(list(STEPS).index(step), story, replicas=replicas)


@pytest.mark.simulation(seed=0, replicas=1)
async def test_a_damaged_newest_snapshot_has_a_fallback_that_needs_only_the_new_class(world: World) -> None:
    (node,) = await start_with_a_row(world)
    await replica_of(node).compaction.take()
    await upgrade(world, [node])
    await until_removable(world, node)
    await node.kill()
    newest = snapshots_of(node)[0]
    node.disk.flip(f"/node/snapshots/{newest.directory_name}/{newest.files[0].name}", 10)
    await upgrade(world, [node], NEW)
    await must_all_serve(world, [node])


@pytest.mark.slow
@pytest.mark.parametrize("leading", range(3))
def test_a_new_member_with_only_the_new_class_can_join_under_any_leader(leading: int) -> None:
    async def story(world: World) -> None:
        voters = await start_with_a_row(world)
        await upgrade(world, voters)
        await until_removable(world, voters[0])
        while (leader := await world.wait_for_leader()) is not voters[leading]:
            replica_of(leader).raft.transfer(replica_of(voters[leading]).roster.me)
            await trio.sleep(1)
        await is_serving(world, leader)
        await join(world, world.nodes[3], NEW)
        await must_all_serve(world, world.nodes)
        await until_removable(world, voters[0])

    run_world(leading, story, replicas=4)


@pytest.mark.slow
@pytest.mark.parametrize("plugins", [BOTH, NEW], ids=["both classes", "only the new class"])
@pytest.mark.simulation(seed=0, replicas=4)
async def test_a_learner_that_missed_the_upgrade_is_named_until_it_has_caught_up(
    world: World, plugins: Sequence[object]
) -> None:
    voters, learner = await start_with_a_row(world), world.nodes[3]
    await join(world, learner, (TallyV1,))
    await learner.kill()
    await upgrade(world, voters)
    await trio.sleep(DEAD_LEARNER_NS / 1e9 + 10)
    assert [needed_by(node) for node in voters] == 3 * [[learner.peer_id]]
    await upgrade(world, [learner], plugins)
    if plugins is NEW:
        await trio.sleep(10)
        assert "until `tauraft status` says" in str(replica_of(learner).availability.missing_plugin)
        assert [needed_by(node) for node in voters] == 3 * [[learner.peer_id]]
        await upgrade(world, [learner], NEW)  # it has stored the leader's snapshot meanwhile
    await until_removable(world, voters[0])
    await cut_power_and_start(world, world.nodes, NEW)
    await must_all_serve(world, world.nodes)


@pytest.mark.simulation(seed=0, replicas=4)
@pytest.mark.slow
async def test_the_leader_keeps_the_old_entries_for_a_connected_member_that_is_behind(world: World) -> None:
    voters, learner = await start_with_a_row(world), world.nodes[3]
    await join(world, learner, BOTH)
    await upgrade(world, voters)
    leader = await world.wait_for_leader()
    await world.wait_until(lambda: replica_of(leader).roster.is_connected(learner.peer_id))
    learner.pause()
    await world.wait_until(lambda: version_of(leader) == 2)
    await trio.sleep(2)
    assert len(snapshots_of(leader)) == 2
    assert replica_of(leader).raft.log.first_index <= replica_of(learner).raft.log.last_index + 1
    learner.resume()
    await until_removable(world, leader)


@pytest.mark.simulation(seed=0)
@pytest.mark.slow
async def test_a_member_without_space_for_a_snapshot_is_named_until_it_has_taken_one(world: World) -> None:
    nodes = await start_with_a_row(world)
    await upgrade(world, nodes)
    await world.wait_until(lambda: len(snapshots_of(nodes[0])) == 1)
    make_full(nodes[0])
    await trio.sleep(8)
    assert needed_by(nodes[1]) == [nodes[0].peer_id]
    make_room(nodes[0])
    await until_removable(world, nodes[1])


@pytest.mark.slow
@pytest.mark.parametrize("snapshots", [0, 1, 3])
@pytest.mark.simulation(seed=0, replicas=1)
async def test_a_cluster_that_an_earlier_release_upgraded_is_cleared_at_its_next_start(
    world: World, snapshots: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = world.nodes
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(OldVersions, "_update", lambda self: None)
        earlier_release.setattr(
            "tauraft.server.replica.snapshots.retention.LogRetention.compact_to", lambda *arguments: 0
        )
        await start_with_a_row(world)
        await upgrade(world, [node])
        await world.wait_until(lambda: version_of(node) == 2)
        for _ in range(snapshots):
            await add(world)
            await replica_of(node).compaction.take()
    await upgrade(world, [node])
    await until_removable(world, node)
    assert replica_of(node).log.store.first_index > snapshots_of(node)[-1].meta.index
    await cut_power_and_start(world, [node], NEW)
    await must_all_serve(world, [node], 20 + 10 * snapshots)


@pytest.mark.simulation(seed=0)
async def test_a_retired_plugin_can_be_removed_once_the_status_says_so(world: World) -> None:
    nodes = await start_with_a_row(world)
    replica_of(await world.wait_for_leader()).propose_system(Retire(NAME))
    await until_removable(world, nodes[0])
    await cut_power_and_start(world, nodes, ())
    await world.wait_until(
        lambda: all(node.replica and node.replica.maintenance.upgrades.caught_up_at >= 0 for node in nodes)
    )
    assert [replica_of(node).availability.missing_plugin for node in nodes] == 3 * [None]


@pytest.mark.simulation(seed=0)
async def test_an_upgrade_that_failed_is_not_replayed_with_the_fixed_code(world: World) -> None:
    class Broken(TallyV2, version=2):
        def upgrade(self, from_version: int, context: Context) -> None:
            raise KeyError("a")

    class Fixed(TallyV2, version=2):
        pass

    nodes = await start_with_a_row(world)
    await upgrade(world, nodes, (TallyV1, Broken))
    await trio.sleep(5)
    leader = replica_of(await world.wait_for_leader())
    leader.propose_system(Activate(NAME, 2, leader.machine.registry.digest_of(NAME, 2)))  # as if its trial had passed
    await world.wait_until(lambda: bool(leader.machine.system.trials[NAME].failure))
    await trio.sleep(3)
    await upgrade(world, nodes[:1], (TallyV1, Fixed))
    await is_serving(world, nodes[0])
    assert version_of(nodes[0]) == 1


@pytest.mark.simulation(seed=0, replicas=1)
async def test_once_the_old_class_is_gone_the_status_is_silent_and_a_restart_takes_no_snapshot(world: World) -> None:
    (node,) = await start_with_a_row(world)
    assert needed_by(node) is None
    await upgrade(world, [node])
    await until_removable(world, node)
    assert not [warning for warning in report.warnings(replica_of(node)) if NAME in warning]
    before = snapshots_of(node)
    await upgrade(world, [node], NEW)
    await trio.sleep(5)
    assert (needed_by(node), snapshots_of(node)) == (None, before)
