"""Lets the members write automatic backups to a faulty storage, and restores the newest after every disk was lost.

The cluster ends either with a graceful stop right after a write, or with a crash once the storage has had time to catch
up. In both cases, the restored state must be the final state.
"""

from __future__ import annotations

import math
import tempfile
from functools import partial
from random import Random
from typing import Final

import trio

from tauraft.core import Member
from tauraft.node.backups import catalog
from tauraft.node.backups.folder import BackupFolder
from tauraft.node.backups.restorer import Restorer
from tauraft.node.backups.writer import RETRY_S
from tauraft.server.replica import SnapshotMover, run_at_once
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import SimulatedNode, World
from tauraft.storage.member_record import save_member
from tauraft.storage.segment_log import SegmentLog
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.programs import SESSION_TTLS_S
from tests.simulator.chaos.workload import Workload

LAST_KEY: Final = "written before the stop"


class AutomaticBackups:
    """Takes the place of ``restores.Backup``. Create it before the nodes start."""

    def __init__(self, world: World, random: Random) -> None:
        self.began_s = self.ended_s = 0.0
        self._world = world
        self._storage = world.backup_storage = MemoryBackupStorage()
        self._storage.delay_s = partial(random.uniform, 0.001, random.choice((0.02, 0.5)))
        world.backup_interval_s, world.backup_keep = random.choice((2, 5)), random.choice((1, 3))
        self._is_graceful = random.random() < 0.5

    async def take(self, workload: Workload, random: Random) -> None:
        """Make the storage fail now and then, and check that its newest backup never goes back."""
        storage, newest = self._storage, (0, 0)
        while not workload.is_over:
            fault, used_bytes = random.random(), sum(map(len, storage.files.values()))
            storage.is_down = fault < 0.15
            storage.capacity_bytes = used_bytes * random.uniform(1, 1.3) if fault > 0.85 else math.inf
            await trio.sleep(random.uniform(0.1, 2))
            found = [(one.revision, one.index) for one in catalog.complete_backups(storage.sizes)]
            if max(found, default=(0, 0)) < newest:
                raise AssertionError(f"the backup at {newest} is gone, and only {found} are left")
            newest = max(found, default=newest)
            for report in (node.replica.backup_report for node in self._world.nodes if node.replica):
                if report is not None and "gap" in report.problems:
                    raise AssertionError(f"a member reports a gap that does not exist: {report.problems['gap']}")
        storage.is_down, storage.capacity_bytes = False, math.inf

    async def restore(self, world: World) -> None:
        """Stop all nodes, wipe their disks, and restore the main namespace on the first node."""
        self.began_s = self.ended_s = trio.current_time()
        async with world.client() as client:
            await client.submit(Put(LAST_KEY, b"yes"), timeout_s=30)
        if self._is_graceful:
            async with trio.open_nursery() as stops:
                for node in world.nodes:
                    stops.start_soon(node.stop_gracefully)
        else:
            await trio.sleep(RETRY_S + 2 * world.backup_interval_s + 10)
        for node in world.nodes:
            await node.lose_disk()
        everybody = tuple(Member(node.peer_id, node.incarnation) for node in world.nodes)
        for namespace in world.namespaces:
            founders = everybody[:1] if namespace == world.namespace else everybody
            world.clusters[namespace] = world.random.randbytes(16), founders
        await restore_on(world.nodes[0])

    async def check_restored(self, world: World) -> None:
        async with world.client() as client:
            if await client.query(Get(LAST_KEY), timeout_s=30) is None:
                raise AssertionError("the last write before the stop is missing from the restored cluster")


async def restore_on(node: SimulatedNode) -> bool:
    """Do what a real node does after formation has made it the only first voter. Return whether it has restored."""
    world = node.world
    assert world.backup_storage is not None
    folder, record = node.make_folder(world.namespace), world.founding_record(node, world.namespace)
    registry = world.registry(node.plugins, node.newest_level)
    with tempfile.TemporaryDirectory() as directory, trio.fail_after(120):
        backups = BackupFolder(world.backup_storage, world.random)
        restorer = Restorer(
            backups, world.namespace, registry, node.clock, world.random, run_at_once, f"{directory}/work"
        )
        has_won = await restorer.restore(
            record.me,
            record.cluster_id,
            node.peer_id,
            SnapshotMover(SnapshotStore(f"{folder}/snapshots", files=node.disk), node.clock, run_at_once),
            partial(SegmentLog, f"{folder}/log", files=node.disk, segment_bytes=world.segment_bytes),
            lambda reason: None,
            session_ttl_s=max(SESSION_TTLS_S),
        )
    if has_won:
        save_member(node.disk, folder, record)
    return has_won
