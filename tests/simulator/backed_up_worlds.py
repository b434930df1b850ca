"""Helpers for simulated clusters that write automatic backups to a storage in memory."""

from __future__ import annotations

import trio

from tauraft.core import Member
from tauraft.node.backups import catalog
from tauraft.node.backups.catalog import StoredBackup
from tauraft.node.backups.claims import Claim
from tauraft.server.administration import report
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import SimulatedNode, World
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.automatic_backups import restore_on
from tests.simulator.chaos.stopwatch import Stopwatch

INTERVAL_S = 5


async def start_with_backups(world: World) -> MemoryBackupStorage:
    storage = world.backup_storage = MemoryBackupStorage()
    world.backup_interval_s, world.backup_keep = INTERVAL_S, 2
    world.plugins = (Stopwatch,)
    world.start_all()
    await world.wait_for_leader()
    return storage


def stored(storage: MemoryBackupStorage) -> list[StoredBackup]:
    return catalog.complete_backups(storage.sizes)


def first_claim(world: World) -> str:
    return Claim(1, world.clusters[world.namespace][0].hex()).name


def warnings(node: SimulatedNode) -> str:
    assert node.replica is not None
    return "\n".join(report.backup_problems(node.replica))


async def put(world: World, value: bytes) -> None:
    async with world.client() as client:
        await client.submit(Put("key", value))


async def back_up(world: World, storage: MemoryBackupStorage, value: bytes) -> StoredBackup:
    await put(world, value)
    await trio.sleep(INTERVAL_S + 1)
    return stored(storage)[0]


async def replace_cluster(world: World) -> None:
    """Wipe all disks, and make the first node the only founder of the next cluster."""
    for node in world.nodes:
        await node.lose_disk()
    first = world.nodes[0]
    world.clusters[world.namespace] = world.random.randbytes(16), (Member(first.peer_id, first.incarnation),)


async def restored_value(world: World, key: str = "key") -> bytes | None:
    await replace_cluster(world)
    await restore_on(world.nodes[0])
    world.nodes[0].start()
    async with world.client() as client:
        entry = await client.query(Get(key), timeout_s=30)
    return None if entry is None else bytes(entry.value)
