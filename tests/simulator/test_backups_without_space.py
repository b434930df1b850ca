"""Backups while a member's disk or the backup volume is full. Covers: SAFETY 56."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft.node.backups.writer import RETRY_S
from tauraft.protocol.system import Tick
from tauraft.simulator.world import SimulatedNode, World
from tauraft.storage.backup_file import BackupFile
from tauraft.storage.snapshot_store import SnapshotStore
from tests.simulator.backed_up_worlds import (
    INTERVAL_S,
    back_up,
    put,
    restored_value,
    start_with_backups,
    stored,
    warnings,
)

pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.simulation(seed=1, replicas=1)]


async def write_and_fill_disk(world: World, *, is_log_full: bool) -> SimulatedNode:
    node = world.nodes[0]
    await trio.sleep(1)
    await put(world, b"last")
    node.disk.set_capacity(node.disk.used_bytes)
    if is_log_full:
        node.disk.fill_up_after(0)
        with suppress(TauraftError):
            node.replica.propose_system(Tick())
        await world.wait_until(lambda: node.replica.availability.suspension is not None)
    return node


@pytest.mark.parametrize("is_log_full", [False, True])
@pytest.mark.parametrize("kind", ["periodic", "final"])
async def test_a_full_disk_does_not_prevent_an_automatic_backup(world: World, kind: str, is_log_full: bool) -> None:
    await start_with_backups(world)
    node = await write_and_fill_disk(world, is_log_full=is_log_full)
    await (node.stop_gracefully() if kind == "final" else trio.sleep(RETRY_S + 2 * INTERVAL_S))
    assert await restored_value(world) == b"last"


@pytest.mark.parametrize("is_log_full", [False, True])
async def test_a_full_disk_does_not_prevent_a_manual_backup(world: World, is_log_full: bool, tmp_path: Path) -> None:
    world.start_all()
    await world.wait_for_leader()
    node = await write_and_fill_disk(world, is_log_full=is_log_full)
    backups, index, told = node.administration.backups, node.replica.machine.applied_index, {}
    with trio.fail_after(30):
        while "id" not in told:
            told = await backups.begin(told)
    (tmp_path / "backup.tar").write_bytes(await backups.read({"id": told["id"], "offset": 0}))
    assert BackupFile(tmp_path / "backup.tar").copy_into(SnapshotStore(str(tmp_path))).index >= index
    assert not node.replica.snapshots.stored()


async def test_a_finished_backup_in_memory_makes_way_for_the_next(world: World) -> None:
    world.start_all()
    await world.wait_for_leader()
    backups = (await write_and_fill_disk(world, is_log_full=False)).administration.backups
    with trio.fail_after(30):
        for value in b"1", b"2":
            await put(world, value)
            told = {}
            while "id" not in told:
                told = await backups.begin(told)
            await backups.read({"id": told["id"], "offset": 0})


async def test_surplus_backups_are_deleted_to_make_room(world: World) -> None:
    storage = await start_with_backups(world)
    for value in b"1", b"2":
        newest = await back_up(world, storage, value)
    await world.nodes[0].kill()
    storage.capacity_bytes, world.backup_keep = newest.size_bytes * 2.5, 1
    world.nodes[0].start()
    await put(world, b"3")
    await trio.sleep(3 * INTERVAL_S)
    assert stored(storage)[0] > newest and not warnings(world.nodes[0])
