"""A member that was offline catches up during writes, however many snapshots are taken meanwhile (SAFETY 47)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import trio

from tauraft.core.messages import Entry, EntryKind
from tauraft.server.replica.snapshots import retention
from tauraft.server.replica.snapshots.retention import LogRetention
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World, run_world
from tauraft_primitives.kv.messages import Put
from tests.server.replica.biased_plugin import Write, biased

pytestmark = pytest.mark.untimed

MIB = 1 << 20


def entries(megabytes: int) -> list[Entry]:
    return [Entry(number, 1, EntryKind.BATCH, bytes(MIB)) for number in range(1, megabytes + 1)]


def test_compaction_keeps_the_entries_that_the_slowest_member_needs() -> None:
    kept = LogRetention(0, 0)
    kept.compact_to(1_000, 0, 250, [])
    assert kept.compact_to(2_000, 0, 250, [2_100, 1_990]) == 1_000  # the previous snapshot is the fallback
    assert kept.compact_to(3_000, 0, 250, [3_100, 500]) == 500
    assert kept.compact_to(3_010, 0, 250, []) == 2_760


def test_log_retention_has_a_limit_that_grows_with_the_snapshot_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "KEPT_LOG_BYTES", 10 * MIB)
    for snapshot_bytes, last_dropped in ((0, 3_000), (9 * MIB, 2_000), (12 * MIB, 1_000)):
        kept = LogRetention(0, 0)
        for snapshot in (1_000, 2_000, 3_000):
            kept.wrote(entries(8))
            kept.compact_to(snapshot, snapshot_bytes, 250, [10])
        kept.wrote(entries(8))
        assert kept.compact_to(4_000, snapshot_bytes, 250, [10]) == last_dropped


async def write(world: World, client: SimulatedClient) -> None:
    number = 0
    while True:
        number += 1
        await client.submit(Put(f"small-{number % 50}", b"x"))
        await trio.sleep(0.02)


def slow_link(world: World, node: SimulatedNode) -> None:
    """Delay messages to ``node`` so that it receives eight snapshot chunks (480 KB) per second."""
    for other in world.nodes:
        if other is not node:
            world.network.set_faults(other.peer_id, node.peer_id, delay_s=(1.0, 1.0))


def slow_reading(world: World, node: SimulatedNode) -> None:
    """Simulate a slow disk: each snapshot task of ``node``, such as loading the rows, takes 10 s."""
    assert node.replica is not None

    async def run_slowly(work: Callable[[], Any]) -> Any:
        await trio.sleep(10)
        return work()

    node.replica.snapshots.run_in_worker = run_slowly


def catches_up(slow: Callable[[World, SimulatedNode], None], *, replicas: int, away: int, kept_bytes: int = 0) -> int:
    """Let ``away`` slow members catch up during writes. Return the most snapshots that any of them had to install."""
    installed: dict[str, set[int]] = {}

    async def story(world: World) -> None:
        world.snapshot_commands = 100  # one snapshot every two seconds
        world.start_all()
        leader = await world.wait_for_leader()
        late = [node for node in world.nodes if node is not leader][:away]
        async with world.client(ttl_s=600, has_choice=True) as client, trio.open_nursery() as nursery:
            await client.opened()
            for number in range(20):
                await client.submit(Put(f"large-{number}", world.random.randbytes(100_000)))
            for node in late:
                await node.kill()
            nursery.start_soon(write, world, client)
            await trio.sleep(10)
            for node in late:
                node.start()
                await world.wait_until(lambda node=node: node.is_up)  # type: ignore[misc]
                slow(world, node)
                await trio.sleep(3)

            def has_caught_up(node: SimulatedNode) -> bool:
                now = world.leader
                if node.replica is None or now is None or now.replica is None:
                    return False
                installed.setdefault(node.peer_id, set()).add(node.replica.machine.generation)
                return now.replica.machine.applied_index - node.replica.machine.applied_index < 150

            await world.wait_until(lambda: all(map(has_caught_up, late)), 60)
            nursery.cancel_scope.cancel()

    run_world(6, story, replicas=replicas)
    return max(len(generations) - 1 for generations in installed.values())


@pytest.fixture(autouse=True)
def nothing_from_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the cache of recent entries, which would otherwise hold these tests' entire logs."""
    monkeypatch.setattr("tauraft.core.log._CACHED_ENTRIES", 3)


SLOW: Sequence[Callable[[World, SimulatedNode], None]] = (slow_link, slow_reading)


@pytest.mark.slow
@pytest.mark.parametrize("slow", SLOW)
def test_a_slow_follower_catches_up_with_one_snapshot(slow: Callable[[World, SimulatedNode], None]) -> None:
    assert catches_up(slow, replicas=3, away=1) == 1


@pytest.mark.slow
def test_two_slow_followers_catch_up_with_one_snapshot_each() -> None:
    assert catches_up(slow_link, replicas=5, away=2) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("before_effects")
@pytest.mark.simulation(seed=6)
async def test_a_diverged_replica_resyncs_with_one_snapshot_over_a_slow_link(
    world: World,
) -> None:
    """The diverged replica is not missing any log entries, so it gets a snapshot only if it requests one itself."""
    world.snapshot_commands = 100
    world.plugins = (biased(0),)
    world.start_all()
    leader = await world.wait_for_leader()
    differing = next(node for node in world.nodes if node is not leader)
    await differing.kill()
    differing.plugins = (biased(1),)
    differing.start()
    await world.wait_until(lambda: differing.is_up)
    async with world.client(ttl_s=600, has_choice=True) as client, trio.open_nursery() as nursery:
        await client.opened()
        for number in range(20):
            await client.submit(Put(f"large-{number}", world.random.randbytes(100_000)))
        nursery.start_soon(write, world, client)
        slow_link(world, differing)
        await client.submit(Write(5))
        replica = differing.replica
        assert replica is not None
        await world.wait_until(lambda: replica.applying.is_resyncing)
        await world.wait_until(lambda: not replica.applying.is_resyncing)
        assert replica.machine.generation == 1
        nursery.cancel_scope.cancel()
