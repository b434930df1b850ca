"""Tests replicas whose disks are full, failing or corrupt.

A full disk suspends a replica until space is available, and a failed sync stops it (SAFETY 32). SAFETY 23 covers
corruption and the loss of a log's tail.
"""

from __future__ import annotations

import errno
from unittest import mock

import pytest
import trio

from tauraft.core import Member, MembershipChange, Step, StepKind
from tauraft.errors import DataDirectoryError, Suspended, TauraftError, Unavailable
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft.storage.log_store import StorageFailed, StorageFull, failure
from tauraft.storage.memory_file_system import SECTOR_BYTES
from tauraft.storage.segment_log import SegmentLog
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.helpers import ask_stale, damage_last_record, make_full, make_room

pytestmark = pytest.mark.untimed


async def fill(world: World, client: SimulatedClient, number: int = 20) -> None:
    for count in range(number):
        await client.submit(Put(f"key-{count}", b"x" * 5_000))


async def start(world: World, snapshot_commands: int = 10_000) -> None:
    world.snapshot_commands = snapshot_commands
    world.start_all()
    await world.wait_for_leader()


def suspended(node: SimulatedNode) -> bool:
    return node.replica is not None and node.replica.availability.suspension is not None


@pytest.mark.simulation(seed=11)
async def test_a_leader_with_a_full_disk_steps_down_and_the_cluster_keeps_serving(world: World) -> None:
    await start(world)
    full = await world.wait_for_leader()
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("before", b"1"))
        make_full(full)
        await fill(world, client, 30)
        assert suspended(full) and full.is_up
        assert full.replica is not None and not full.replica.roster.is_leader
        leader = await world.wait_for_leader()
        assert leader is not full
        await client.submit(Put("meanwhile", b"2"))
        make_room(full)
        await world.wait_until(lambda: not suspended(full))
        assert leader.replica is not None
        there, here = leader.replica.machine, full.replica.machine
        await world.wait_until(lambda: here.applied_index >= there.applied_index)
        assert here.tables.digest() == there.tables.digest()


@pytest.mark.simulation(seed=11)
async def test_an_isolated_member_with_a_full_disk_serves_only_stale_reads(world: World) -> None:
    await start(world)
    leader = await world.wait_for_leader()
    node = next(node for node in world.nodes if node is not leader)
    async with world.client() as other, world.client(host=node, ttl_s=60) as client:
        await other.opened()
        await client.opened()
        await client.submit(Put("before", b"1"))
        assert node.replica is not None
        make_full(node)
        with trio.move_on_after(3):
            await fill(world, other, 30)
        await world.wait_until(lambda: suspended(node))
        # No other member can be reached, so the client is not relayed.
        world.network.partition([node.peer_id], [one.peer_id for one in world.nodes if one is not node])
        await trio.sleep(5)
        client.connector.session.seen_index = 0
        with pytest.raises(Suspended) as told:
            await client.submit(Put("now", b"2"))
        assert told.value.outcome == "not-applied" and "disk" in str(told.value)
        with pytest.raises(Suspended):
            await client.query(Get("before"))
        entry = await ask_stale(client, Get("before"))
        assert entry is not None and entry.value == b"1"
        make_room(node)
        world.network.heal()
        await world.wait_until(lambda: not suspended(node))
        assert await client.submit(Put("after", b"3")) is not None


@pytest.mark.simulation(seed=11, replicas=1)
async def test_a_write_in_flight_when_the_disk_fills_has_an_unknown_outcome(world: World) -> None:
    """The write waits for the disk and takes effect once there is space, even if its caller has stopped waiting."""
    await start(world)
    (node,) = world.nodes
    async with world.client(ttl_s=600) as client:
        await client.opened()
        mark_as_local(node)
        make_full(node)
        with pytest.raises(Unavailable) as told:
            for number in range(50):
                await client.submit(Put("key", f"{number}".encode().ljust(5_000)))
        assert told.value.outcome == "unknown"
        assert node.replica is not None
        # Local callers see this reason in the same sentence as "it may have taken effect (at most once)".
        assert (
            "disk" in node.replica.availability.unavailable_reason
            and "effect" not in node.replica.availability.unavailable_reason
        )
        with pytest.raises(Suspended) as refused:
            await client.submit(Put("later", b"2"))
        assert refused.value.outcome == "not-applied"
        make_room(node)
        await world.wait_until(lambda: not suspended(node))
        entry = await client.query(Get("key"))
        assert entry is not None and entry.value == f"{number}".encode().ljust(5_000)
        assert await client.query(Get("later")) is None


@pytest.mark.simulation(seed=11)
async def test_a_lack_of_descriptors_is_not_reported_as_a_full_disk(world: World) -> None:
    await start(world)
    leader = await world.wait_for_leader()
    node = next(node for node in world.nodes if node is not leader)
    here, there = node.replica, leader.replica
    assert here is not None and there is not None
    shortage = failure("/log", OSError(errno.EMFILE, "Too many open files"))
    async with world.client(host=leader) as client:
        await client.opened()
        with mock.patch.object(here.output, "_write", side_effect=shortage):
            await fill(world, client, 1)
            await world.wait_until(lambda: there.health.members()[here.roster.me].state.value == "disk-full")
            assert "descriptors" in there.health.members()[here.roster.me].describe()
            assert (
                "ulimit -n" in here.availability.suspension.reason and "disk" not in here.availability.suspension.reason
            )
        await world.wait_until(lambda: not suspended(node))
    here.snapshots._discarded(leader.peer_id, shortage)
    assert "descriptors" in here.health._snapshot_condition(here.clock.monotonic_ns()).describe()


def mark_as_local(node: SimulatedNode) -> None:
    for end in node.service._ends:
        end.is_of_host = True


@pytest.mark.simulation(seed=11)
async def test_a_remote_client_avoids_a_replica_with_a_full_disk(world: World) -> None:
    await start(world)
    leader = await world.wait_for_leader()
    node = next(node for node in world.nodes if node is not leader)
    async with world.client() as client:
        await client.opened()
        make_full(node)
        await fill(world, client, 30)
        await client.submit(Put("last", b"1"))
        assert client.connector.session.replica != node.peer_id


@pytest.mark.simulation(seed=11)
async def test_the_cluster_recovers_from_all_disks_full_without_losing_writes(world: World) -> None:
    await start(world)
    async with world.client(ttl_s=120) as client:
        await client.opened()
        await client.submit(Put("before", b"1"))
        for node in world.nodes:
            make_full(node)
        acknowledged = 0
        with pytest.raises(TauraftError):
            for number in range(100):
                await client.submit(Put(f"key-{number}", b"x" * 5_000), timeout_s=3)
                acknowledged += 1
        assert acknowledged < 100
        await trio.sleep(5)
        for node in world.nodes:
            make_room(node)
        await world.wait_until(lambda: not any(map(suspended, world.nodes)))
        await client.submit(Put("after", b"1"), timeout_s=30)
        for number in range(acknowledged):
            assert await client.query(Get(f"key-{number}")) is not None


@pytest.mark.slow
@pytest.mark.simulation(seed=11)
async def test_a_snapshot_on_a_full_disk_is_retried_while_writes_continue(world: World) -> None:
    await start(world, snapshot_commands=20)
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    async with world.client(ttl_s=60) as client:
        await client.opened()
        make_full(leader)
        # The log's segment is preallocated, but the snapshot's files need new space.
        for number in range(30):
            await client.submit(Put("key", b"%d" % number))
        assert leader.is_up and not suspended(leader)
        with pytest.raises(StorageFull):
            await leader.replica.compaction.take()
        make_room(leader)
        await trio.sleep(15)
        await client.submit(Put("key", b"again"))
        await world.wait_until(lambda: bool(leader.disk.list_directory("/node/snapshots")))


@pytest.mark.simulation(seed=11)
async def test_a_failed_sync_stops_the_node_and_is_not_tried_again(world: World) -> None:
    await start(world)
    leader = await world.wait_for_leader()
    world.may_stop = lambda node, error: node is leader
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("before", b"1"))
        leader.disk.fail_syncs(1)
        await client.submit(Put("after", b"2"))
        assert not leader.is_up
        error: BaseException | None = leader.stopped_by
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        assert isinstance(error, StorageFailed)
        entry = await client.query(Get("before"))
        assert entry is not None


# ---- a tail that was never acknowledged (SAFETY 45) ----


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.simulation(seed=11)
async def test_after_a_power_cut_of_all_during_a_write_the_cluster_comes_back_by_itself(
    world: World, replicas: int
) -> None:
    await start(world)
    async with world.client(ttl_s=600) as client:
        await client.opened()
        await client.submit(Put("acknowledged", b"1"))
        await trio.sleep(1)
        for node in world.nodes:
            node.is_doomed = True
            node.disk.lose_power_after(1)  # power fails between the write and its sync
        with pytest.raises(TauraftError):
            await client.submit(Put("under way", world.random.randbytes(16_000)), timeout_s=2)
        for node in world.nodes:
            await node.ended()
            sectors = node.disk.unsynced_sectors()
            # Only the middle of the write is lost. An older segment may have an unsynced sector too.
            first, *lost, last = (sector for sector in sectors if sector.path == sectors[-1].path)
            assert len(lost) >= 16_000 // SECTOR_BYTES - 2
            for sector in (first, last):
                node.disk.write_back(sector)
            node.disk.reboot()
            node.start()
        await world.wait_for_leader()
        entry = await client.query(Get("acknowledged"))
        assert entry is not None


# ---- a tail that may have been acknowledged (SAFETY 23) ----


def damage_tail(node: SimulatedNode) -> None:
    damage_last_record(node.disk)
    log = SegmentLog("/node/log", files=node.disk, segment_bytes=1 << 16, must_exist=True)
    assert log.open().is_tail_suspect
    log.close()


@pytest.mark.slow
@pytest.mark.simulation(seed=11)
async def test_a_voter_whose_tail_may_be_lost_votes_only_after_a_leader_has_resynced_it(world: World) -> None:
    await start(world)
    leader = await world.wait_for_leader()
    lost, third = (node for node in world.nodes if node is not leader)
    async with world.client(ttl_s=60, has_choice=True) as client:
        await client.opened()
        await trio.sleep(1)  # the client moves to the leader
        # The third member misses the write that the other two acknowledge.
        world.network.cut(leader.peer_id, third.peer_id)
        world.network.cut(lost.peer_id, third.peer_id)
        await client.submit(Put("acknowledged", b"x" * 8_000))
        await lost.cut_power()
        await leader.cut_power()
        damage_tail(lost)
        world.network.heal()
        lost.start()
        await trio.sleep(20)
        assert world.leader is None, "the third must not lead: it lacks what was acknowledged"
        assert lost.replica is not None
        assert lost.replica.trust.is_tail_suspect
        assert "the end of its log is damaged or missing" in lost.replica.availability.unavailable_reason
        assert any("does not vote" in line for line in (await lost.administration.call("status", {}))["warnings"])
        leader.start()
        await world.wait_for_leader()
        await world.wait_until(lambda: lost.replica is not None and not lost.replica.trust.is_tail_suspect)
        await leader.cut_power()
        await world.wait_for_leader()
        entry = await client.query(Get("acknowledged"), timeout_s=30)
        assert entry is not None and entry.value == b"x" * 8_000


@pytest.mark.simulation(seed=11)
async def test_a_leader_sends_again_what_a_follower_lost_after_acknowledging_it(world: World) -> None:
    await start(world)
    leader = await world.wait_for_leader()
    lost = next(node for node in world.nodes if node is not leader)
    async with world.client(ttl_s=60) as client:
        await client.opened()
        await client.submit(Put("acknowledged", b"x" * 8_000))
        assert leader.replica is not None
        raft = leader.replica.raft
        await world.wait_until(lambda: all(m == raft.log.last_index for m in raft.acknowledged().values()))
        await lost.cut_power()
        damage_tail(lost)
        lost.start()
        await world.wait_until(lambda: lost.replica is not None and not lost.replica.trust.is_tail_suspect)
        assert not lost.disk.exists("/node/halted")
        assert world.leader is leader, "the same leader did it"


@pytest.mark.simulation(seed=11, replicas=1)
async def test_a_lone_voter_with_a_learner_refuses_to_start_with_a_damaged_tail(world: World) -> None:
    await start(world)
    (node,) = world.nodes
    world.may_stop = lambda node, error: True
    async with world.client(ttl_s=60) as client:
        await client.opened()
        assert node.replica is not None
        node.replica.intake.propose_change(MembershipChange((Step(StepKind.ADD_LEARNER, Member("learner", 1)),)))
        await client.submit(Put("acknowledged", b"x" * 8_000))
    await node.cut_power()
    damage_tail(node)
    node.start()
    await world.wait_until(lambda: not node.is_running)
    assert "A learner may have more of the log" in repr(node.stopped_by)


@pytest.mark.simulation(seed=11, replicas=1)
async def test_a_lone_voter_with_a_damaged_tail_refuses_to_start_and_names_the_remedy(world: World) -> None:
    await start(world)
    (node,) = world.nodes
    world.may_stop = lambda node, error: True
    async with world.client(ttl_s=60) as client:
        await client.opened()
        await client.submit(Put("acknowledged", b"x" * 8_000))
    await node.cut_power()
    damage_tail(node)
    node.start()
    await world.wait_until(lambda: not node.is_running)
    error: BaseException | None = node.stopped_by
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, DataDirectoryError) and "`tauraft recover`" in str(error)
