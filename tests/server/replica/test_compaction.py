"""A restart replays few commands, however many each entry holds, and almost none after a graceful shutdown."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from tauraft.core.messages import SnapshotMeta
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.simulator.world import SimulatedNode, World, run_world
from tauraft_primitives.kv.messages import Put, Write, WriteBatch

pytestmark = pytest.mark.untimed


async def put(world: World, count: int, size_bytes: int = 1, at_once: int = 50) -> None:
    """Submit ``count`` puts, ``at_once`` of them concurrently."""
    async with world.client(ttl_s=600, has_choice=True) as client:
        await client.opened()
        for start in range(0, count, at_once):
            async with trio.open_nursery() as nursery:
                for number in range(start, min(start + at_once, count)):
                    nursery.start_soon(client.submit, Put(f"key-{number % 100}", bytes(size_bytes)))


async def applied_again(node: SimulatedNode) -> int:
    """Kill and restart the node, and return the number of commands that it replays."""
    assert node.replica is not None
    revision = node.replica.machine.state.revision
    await node.kill()
    node.start()
    await node.world.wait_until(lambda: node.replica is not None and node.replica.machine.state.revision >= revision)
    assert node.replica is not None
    return revision - node.replica.machine.change_log.base


@pytest.mark.slow
@pytest.mark.simulation(seed=1)
async def test_snapshots_are_triggered_by_command_count_not_entry_count(world: World) -> None:
    world.snapshot_commands = 400
    world.start_all()
    await world.wait_for_leader()
    await put(world, 3_000)
    for node in world.nodes:
        assert node.replica is not None and node.replica.machine.applied_index < 400
        assert await applied_again(node) < 2 * 400


@pytest.mark.slow
@pytest.mark.simulation(seed=2)
async def test_large_commands_trigger_a_snapshot_sooner(world: World) -> None:
    world.snapshot_commands = 1_000
    world.start_all()
    await world.wait_for_leader()
    await put(world, 100, size_bytes=100_000, at_once=5)
    for node in world.nodes:
        assert await applied_again(node) < 100


@pytest.mark.slow
@pytest.mark.simulation(seed=3)
async def test_the_final_snapshot_leaves_few_commands_to_replay(world: World) -> None:
    world.snapshot_commands = 10_000
    world.start_all()
    await world.wait_for_leader()
    await put(world, 1_500)
    for node in world.nodes:
        assert node.replica is not None
        await node.replica.compaction.take_last()
        assert await applied_again(node) < 10
    assert node.replica is not None
    began = trio.current_time()
    await node.replica.compaction.take_last()
    assert trio.current_time() == began, "nothing happened since: there is nothing to write"


@pytest.mark.slow
@pytest.mark.simulation(seed=4, replicas=1)
async def test_the_log_is_compacted_with_only_one_snapshot_per_restart(world: World) -> None:
    """Otherwise a replica that takes only one snapshot between restarts would never compact its log."""
    world.snapshot_commands = 10_000
    (node,) = world.nodes
    node.start()
    ends = []
    for _ in range(4):
        await world.wait_for_leader()
        await put(world, 1_200)
        assert node.replica is not None
        await node.replica.compaction.take_last()
        status = node.replica.raft.status()
        ends.append((status.first_index, status.last_index))
        await node.kill()
        node.start()
        await world.wait_until(lambda: node.is_up)
    assert all(first > last - 10 for (_, last), (first, _) in pairwise(ends)), ends


@pytest.mark.slow
def test_a_large_state_is_snapshotted_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.server.replica.snapshots.compaction.SMALL_SNAPSHOT_COST", 50)
    taken: list[int] = []
    take = SnapshotMover.take

    async def counted(*arguments: object, **options: object) -> SnapshotMeta:
        taken.append(1)
        return await take(*arguments, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(SnapshotMover, "take", counted)

    async def story(world: World) -> None:
        world.snapshot_commands = 100
        world.start_all()
        await world.wait_for_leader()
        await put(world, 2_000)

    run_world(5, story, replicas=1)
    often = len(taken)
    assert 2_000 // 250 <= often <= 2_000 // 120


@pytest.mark.slow
@pytest.mark.simulation(seed=6, replicas=1)
async def test_small_commands_rarely_trigger_a_snapshot_of_a_few_large_rows(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.server.replica.snapshots.compaction.FEW_COMMANDS", 50)
    world.snapshot_commands = 10_000
    world.start_all()
    await world.wait_for_leader()
    async with world.client(ttl_s=600, has_choice=True) as client:
        await client.opened()
        for number in range(8):
            await client.submit(Put(f"large-{number}", bytes(1_000_000)))
    [node] = world.nodes
    assert node.replica is not None
    index = await node.replica.compaction.take()
    await put(world, 500)
    await trio.sleep(5)
    assert node.replica.compaction._log.snapshot.index == index
    await put(world, 700)
    await trio.sleep(5)
    assert node.replica.compaction._log.snapshot.index > index


@pytest.mark.simulation(seed=7, replicas=1)
async def test_changed_rows_count_towards_the_snapshot_threshold(world: World) -> None:
    world.snapshot_commands = 400
    world.start_all()
    node = await world.wait_for_leader()
    async with world.client(ttl_s=600, has_choice=True) as client:
        await client.opened()
        for _ in range(25):
            await client.submit(WriteBatch(tuple(Write(f"key-{number}", b"") for number in range(100))))
    await trio.sleep(1)
    assert await applied_again(node) <= 10


@pytest.mark.simulation(seed=7, replicas=1)
@pytest.mark.slow
async def test_replay_after_a_restart_is_bounded_by_a_fraction_of_the_row_count(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.server.replica.snapshots.compaction.QUICK_REPLAY", 10)
    monkeypatch.setattr("tauraft.server.replica.snapshots.compaction.SMALL_SNAPSHOT_COST", 0)
    world.snapshot_commands = 20
    world.start_all()
    node = await world.wait_for_leader()
    async with world.client(ttl_s=600, has_choice=True) as client:
        await client.opened()
        await client.submit(WriteBatch(tuple(Write(f"row-{number}", b"") for number in range(1_000))))
    await put(world, 600)
    await trio.sleep(1)
    assert await applied_again(node) <= 200
