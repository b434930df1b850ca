"""A gap between a cluster and its backups is always reported, and only a real one. Covers: SAFETY 56."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import trio

from tauraft.node.backups import gaps
from tauraft.node.backups.catalog import SIGN_FILE, Sign
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
from tests.simulator.backed_up_worlds import (
    INTERVAL_S,
    back_up,
    put,
    restored_value,
    start_with_backups,
    stored,
    warnings,
)
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.deployment import Deployment

pytestmark = [pytest.mark.slow, pytest.mark.untimed]
BEHIND, LOST = "behind its own backup", "acknowledged writes are lost"


@pytest.fixture(autouse=True)
def _assembled_pods() -> Iterator[None]:
    with assembling_pods():
        yield


async def revert_disks(world: World) -> MemoryBackupStorage:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"first")
    images = [node.disk.copy() for node in world.nodes]
    for _ in range(10):
        await put(world, b"abandoned")
    await trio.sleep(INTERVAL_S + 1)
    for node, image in zip(world.nodes, images, strict=True):
        await node.kill()
        node.disk = image
    world.start_all()
    await put(world, b"new")
    await trio.sleep(INTERVAL_S + 1)
    return storage


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.simulation(seed=1)
async def test_reverted_disks_are_reported_until_the_backups_are_moved_away(world: World, replicas: int) -> None:
    storage = await revert_disks(world)
    assert all(BEHIND in warnings(node) for node in world.nodes)
    for backup in stored(storage):
        del storage.files[backup.name]
    await trio.sleep(2 * INTERVAL_S)
    assert not any(map(warnings, world.nodes))
    assert await restored_value(world) == b"new"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_the_final_backup_of_a_reverted_disk_fails_and_marks_no_stop(world: World) -> None:
    storage = await revert_disks(world)
    writer = world.nodes[0]._backup_writer
    await world.nodes[0].kill()
    assert BEHIND in await writer.finish(is_last_process=True)
    assert not Sign.decode(storage.files[SIGN_FILE]).is_stopped


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_loss_is_shown_for_a_while_after_the_backups_have_resumed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gaps, "LOSS_SHOWN_S", 4 * INTERVAL_S)
    await revert_disks(world)
    for _ in range(20):
        await put(world, b"later")
    await trio.sleep(2 * INTERVAL_S)
    assert LOST in warnings(world.nodes[0])
    await trio.sleep(5 * INTERVAL_S)
    assert not warnings(world.nodes[0])


@pytest.mark.simulation(seed=1)
async def test_a_member_that_only_lags_reports_no_gap(world: World) -> None:
    storage = await start_with_backups(world)
    leader = await world.wait_for_leader()
    lagging = next(node for node in world.nodes if node is not leader)
    for node in world.nodes:
        if node is not lagging:
            world.network.cut(node.peer_id, lagging.peer_id)
    await put(world, b"1")
    await trio.sleep(8 * INTERVAL_S)
    assert gaps.is_ahead(stored(storage)[0], lagging.replica.machine) and not warnings(lagging)
    writer = lagging._backup_writer
    await lagging.kill()
    assert await writer.finish(is_last_process=True) == ""


@pytest.mark.parametrize("final", ["missing", "damaged", "late", "unnamed", "unneeded"])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_restore_reports_a_loss_only_if_it_lacks_the_final_backup(world: World, final: str) -> None:
    deployment = Deployment(world)
    [old] = await deployment.begin(1)
    await (deployment.get(old) if final == "unneeded" else deployment.put(old, b"last"))
    await old.terminate()
    files, name = deployment.storage.files, deployment.sign.backup
    content = files[name]
    if final in ("missing", "late"):
        del files[name]
    elif final == "damaged":
        files[name] = bytes(len(content))
    elif final == "unnamed":  # as tauraft 0.6.0 writes the mark
        files[SIGN_FILE] = json.dumps({k: v for k, v in json.loads(files[SIGN_FILE]).items() if k != "backup"}).encode()
    [new] = deployment.start(1, expect=1)
    await trio.sleep(15)
    assert new.is_ready == (final not in ("missing", "late"))
    if final == "late":
        files[name] = content
    await deployment.until_ready([new])
    await trio.sleep(1)
    assert (LOST in warnings(new)) == (final in ("missing", "damaged"))
    assert await deployment.get(new) == (b"last" if final in ("late", "unnamed") else b"old")
