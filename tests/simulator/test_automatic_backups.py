"""The writer and the restorer of automatic backups, on simulated nodes and a storage in memory."""

from __future__ import annotations

import json
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any, cast

import pytest
import trio

from tauraft.core import Member
from tauraft.errors import TauraftError
from tauraft.facade.doctor.findings import _of_warnings
from tauraft.formation import BackupVerdict
from tauraft.limits import FINAL_BACKUP_S, SECOND_NS
from tauraft.node.backups import catalog
from tauraft.node.backups.catalog import SIGN_FILE, Sign, StoredBackup
from tauraft.node.backups.claims import Claim, FolderView, bids
from tauraft.node.backups.comparison import Comparison, compare_with_backups, summarize
from tauraft.node.backups.folder import SILENCE_S, BackupFolder, Outbid
from tauraft.node.backups.ownership import Standing
from tauraft.node.backups.restorer import Restorer
from tauraft.node.backups.storage import StorageProblem
from tauraft.node.formation_records import LogEnd
from tauraft.server.administration import report
from tauraft.server.administration.measurements import measurements
from tauraft.server.replica import run_at_once
from tauraft.server.state_machine import Machine, load_plugins
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import SimulatedNode, World
from tauraft_primitives.kv.messages import Put
from tests.simulator.backed_up_worlds import (
    INTERVAL_S,
    back_up,
    first_claim,
    put,
    replace_cluster,
    restored_value,
    start_with_backups,
    stored,
    warnings,
)
from tests.simulator.chaos.automatic_backups import restore_on
from tests.simulator.chaos.programs import SESSION_TTLS_S
from tests.simulator.chaos.stopwatch import Stopwatch
from tests.tiers import seeds

pytestmark = [pytest.mark.slow, pytest.mark.untimed]

OTHER = "f" * 32


@asynccontextmanager
async def new_node(
    world: World, scratch: Path, plugins: tuple[object, ...] | None = None, key_names: tuple[str, ...] = ()
) -> AsyncIterator[Callable[[float], Awaitable[BackupVerdict]]]:
    """Run a restorer. The result asks it for up to some seconds, and returns the first verdict without an obstacle."""
    assert world.backup_storage is not None
    clock, registry = world.nodes[0].clock, world.registry(plugins)
    folder = BackupFolder(world.backup_storage, Random(0), lambda: key_names)
    restorer = Restorer(folder, world.namespace, registry, clock, Random(0), run_at_once, f"{scratch}/x")

    async def ask(seconds: float) -> BackupVerdict:
        until_s = trio.current_time() + seconds
        while (verdict := restorer.verdict()).obstacle and trio.current_time() < until_s:
            await trio.sleep(0.5)
        return verdict

    async with trio.open_nursery() as tasks:
        tasks.start_soon(restorer.watch)
        yield ask
        tasks.cancel_scope.cancel()


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_backup_is_newer_unless_the_member_has_its_last_entry_or_its_data(world: World) -> None:
    storage = await start_with_backups(world)
    await put(world, b"1")
    same, empty = world.nodes[0].replica.machine, Machine(load_plugins())
    await world.nodes[0].stop_gracefully()
    backup = catalog.complete_backups(storage.sizes)[0]
    own, term, index = backup.cluster_id, same.applied_term, backup.index
    for machine, cluster_id, log_end, is_newer in [
        (empty, own, (term, index), False),
        (empty, own, (term + 1, index + 1), False),
        (empty, own, (term, index - 1), True),
        (empty, own, (term - 1, index + 1), True),
        (empty, "an earlier cluster", (term + 1, index + 1), True),
        (same, own, (term, index - 1), False),
    ]:
        found = await compare_with_backups(storage, summarize(machine, LogEnd(cluster_id, *log_end)))
        assert found.newer_backup.endswith(backup.name) if is_newer else found == Comparison(), (cluster_id, log_end)


@pytest.mark.parametrize("is_down", [True, False])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_an_outage_or_a_damaged_backup_causes_only_a_warning(world: World, is_down: bool) -> None:
    storage = await start_with_backups(world)
    await put(world, b"1")
    await world.nodes[0].stop_gracefully()
    backup = catalog.complete_backups(storage.sizes)[0]
    storage.is_down, storage.files[backup.name] = is_down, b"x" * backup.size_bytes
    found = await compare_with_backups(
        storage, summarize(Machine(load_plugins()), LogEnd(backup.cluster_id, 9, backup.index))
    )
    assert not found.newer_backup and "may be newer" in found.warnings[0]


@pytest.mark.simulation(seed=1)
async def test_sessions_and_a_change_of_leader_cause_no_backup(world: World) -> None:
    storage = await start_with_backups(world)
    first = await back_up(world, storage, b"1")
    async with world.client(ttl_s=2) as client:
        await client.opened()
        await (await world.wait_for_leader()).kill()
        await trio.sleep(3 * INTERVAL_S)
    assert stored(storage) == [first]
    assert await back_up(world, storage, b"2") > first


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_cluster_without_data_writes_no_backup_beside_another_one(world: World) -> None:
    storage = world.backup_storage = MemoryBackupStorage()
    world.backup_interval_s = INTERVAL_S
    theirs = StoredBackup(1, 1, datetime(2020, 1, 1, tzinfo=UTC), OTHER, "0" * 16, 1, "0" * 16)
    storage.files[theirs.name] = b"x"
    world.start_all()
    await trio.sleep(2 * INTERVAL_S)
    await world.nodes[0].stop_gracefully()
    assert set(storage.files) == {theirs.name}


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.simulation(seed=1)
async def test_tokens_and_ids_grow_after_a_crash_in_the_first_interval(world: World, replicas: int) -> None:
    await start_with_backups(world)
    node = world.nodes[0]
    await trio.sleep(1)
    await put(world, b"lost")
    assert node.replica is not None
    revision = node.replica.machine.state.revision
    assert await restored_value(world) is None
    assert node.replica.machine.system.id_floor > revision and node.replica.machine.state.revision > revision
    assert node.replica.machine.hold_off.ends_ns is not None


@pytest.mark.simulation(seed=1, replicas=1)
async def test_only_the_newest_backups_are_kept_and_other_files_stay(world: World) -> None:
    storage = await start_with_backups(world)
    storage.files["mine.tar"] = b"an operator's file"
    written = [await back_up(world, storage, b"%d" % number) for number in range(4)]
    assert set(storage.files) == {"mine.tar", SIGN_FILE, first_claim(world), written[2].name, written[3].name}


@pytest.mark.parametrize("fault", ["outage", "full"])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_failing_storage_is_reported_and_keeps_its_backups(world: World, fault: str) -> None:
    storage = await start_with_backups(world)
    node, first = world.nodes[0], await back_up(world, storage, b"1")
    storage.is_down, storage.capacity_bytes = fault == "outage", first.size_bytes * 1.7
    assert await back_up(world, storage, b"2") == first
    assert node.replica is not None and "automatic backups are failing" in warnings(node)
    metrics = {sample.name: sample.value for sample in measurements(node.replica)}
    assert metrics["tauraft_backup_problems"] and metrics["tauraft_backup_failures_total"]
    assert metrics["tauraft_backup_age_seconds"] == report.status(node.replica)["backup_age_s"] > INTERVAL_S
    facts = {"name": "a", "warnings": report.warnings(node.replica), "topics": report.topics(node.replica)}
    assert {one.is_urgent for one in _of_warnings([facts], ()) if "backups are failing" in one.text} == {True}

    storage.is_down, storage.capacity_bytes = False, math.inf
    await trio.sleep(INTERVAL_S + 1)
    assert not warnings(node) and catalog.all_backups(storage.sizes) == stored(storage)
    assert await restored_value(world) == b"2"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_an_upload_that_the_storage_silently_truncates_prunes_nothing(world: World) -> None:
    storage = await start_with_backups(world)
    before = [await back_up(world, storage, b"%d" % number) for number in range(2)]
    write = storage.write
    storage.write = lambda name, pieces: write(name, [b"".join(pieces)[:1000]])  # type: ignore[method-assign]
    await back_up(world, storage, b"lost")
    assert stored(storage) == before[::-1] and "full size" in warnings(world.nodes[0])


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_backup_that_a_crash_cut_off_is_not_restored(world: World) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    storage.delay_s = lambda: 0.5
    await put(world, b"2")
    await world.wait_until(lambda: len(catalog.all_backups(storage.sizes)) == 2)
    assert await restored_value(world) == b"1"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_the_hold_off_covers_the_session_ttl_of_the_restoring_node(world: World) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    await restored_value(world)
    replica = world.nodes[0].replica
    assert replica is not None and replica.machine.hold_off.ends_ns is not None
    left_s = (replica.machine.hold_off.ends_ns - replica.machine.state.now_ns) / SECOND_NS
    assert left_s == pytest.approx(max(SESSION_TTLS_S), abs=3)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_damaged_backup_is_skipped_and_its_revisions_are_not_reused(world: World) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    newest = await back_up(world, storage, b"2")
    del storage.files[newest.name]
    ahead = replace(newest, revision=1 << 60)  # as after a restore on a host whose clock was far ahead
    storage.files[ahead.name] = bytes(newest.size_bytes)
    assert await restored_value(world) == b"1"
    assert (await back_up(world, storage, b"3")).revision > ahead.revision


@pytest.mark.simulation(seed=1, replicas=1)
async def test_the_newest_backup_is_restored_although_the_clock_went_back(world: World) -> None:
    storage = await start_with_backups(world)
    old = await back_up(world, storage, b"old")
    clock = world.nodes[0].clock
    right_ns = clock.wall_ns
    clock.wall_ns = lambda: right_ns() - 86_400 * SECOND_NS  # type: ignore[method-assign]
    assert await restored_value(world) == b"old"
    await trio.sleep(30)
    assert (await back_up(world, storage, b"new")).taken_at < old.taken_at
    assert await restored_value(world) == b"new"


@pytest.mark.parametrize("seed", seeds(4, before_soak=2))
@pytest.mark.simulation
async def test_a_graceful_stop_under_load_loses_no_acknowledged_write(world: World, seed: int) -> None:
    await start_with_backups(world)
    acknowledged = 0

    async def count() -> None:
        nonlocal acknowledged
        async with world.client() as client:
            while True:
                with suppress(TauraftError):
                    await client.submit(Put("key", b"%d" % (acknowledged + 1)))
                    acknowledged += 1
                await trio.sleep(0.05)

    async def stop(node: SimulatedNode) -> None:
        await trio.sleep(world.random.uniform(0, (0.01, 3)[seed % 2]))
        await node.stop_gracefully()

    async with trio.open_nursery() as load:
        load.start_soon(count)
        await world.wait_until(lambda: acknowledged > 10)
        async with trio.open_nursery() as stops:
            for node in world.nodes:
                stops.start_soon(stop, node)
        load.cancel_scope.cancel()
    assert int(await restored_value(world) or 0) >= acknowledged


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_new_node_need_not_wait_after_the_only_voter_has_stopped(world: World, tmp_path: Path) -> None:
    await start_with_backups(world)
    await put(world, b"1")
    await world.nodes[0].stop_gracefully()
    async with new_node(world, tmp_path) as ask:
        assert await ask(2) == BackupVerdict(must_restore=True)


@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.simulation(seed=1)
async def test_a_leaderless_member_keeps_the_mark_of_a_stop_unless_it_has_newer_data(
    world: World, is_outdated: bool
) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    leader = await world.wait_for_leader()
    left_over, other = (node for node in world.nodes if node is not leader)
    revision = left_over.replica.machine.state.revision - 1 if is_outdated else leader.replica.machine.state.revision
    term, index = leader.replica.raft.term, leader.replica.raft.last_index
    await leader.kill()
    await other.kill()
    storage.files[SIGN_FILE] = Sign(
        left_over.replica.roster.cluster_id.hex(), "", revision, True, peer_id=leader.peer_id, term=term, index=index
    ).encode()
    await trio.sleep(SILENCE_S)
    assert Sign.decode(storage.files[SIGN_FILE]).is_stopped != is_outdated


@pytest.mark.simulation(seed=1)
async def test_one_of_several_voters_does_not_mark_the_cluster_as_stopped(world: World) -> None:
    storage = await start_with_backups(world)
    await put(world, b"1")
    await (await world.wait_for_leader()).stop_gracefully()
    assert stored(storage) and not Sign.decode(storage.files[SIGN_FILE]).is_stopped


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_failed_final_backup_ends_in_time_and_does_not_mark_the_cluster_as_stopped(world: World) -> None:
    storage = await start_with_backups(world)
    await put(world, b"1")
    await world.wait_until(lambda: SIGN_FILE in storage.files)
    storage.capacity_bytes = 1_000
    with trio.fail_after(FINAL_BACKUP_S + 0.1):
        await world.nodes[0].stop_gracefully()
    assert not Sign.decode(storage.files[SIGN_FILE]).is_stopped


@pytest.mark.parametrize("has_quorum", [True, False])
@pytest.mark.simulation(seed=1)
async def test_a_new_node_waits_while_a_member_of_the_old_cluster_runs(
    world: World, tmp_path: Path, has_quorum: bool
) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    for node in () if has_quorum else world.nodes[1:]:
        await node.kill()
    async with new_node(world, tmp_path) as ask:
        assert "still writes to" in (await ask(2 * SILENCE_S)).obstacle
        for node in world.nodes:
            await node.kill()
        assert await ask(SILENCE_S + 5) == BackupVerdict(must_restore=True)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_storage_outage_restarts_the_wait_before_a_restore(world: World, tmp_path: Path) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    await world.nodes[0].kill()
    async with new_node(world, tmp_path) as ask:
        assert (await ask(SILENCE_S - 5)).obstacle
        storage.is_down = True
        assert "cannot be reached" in (await ask(SILENCE_S)).obstacle
        storage.is_down = False
        assert (await ask(SILENCE_S - 5)).obstacle
        assert (await ask(10)).must_restore


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_storage_counts_as_empty_only_if_it_lists_a_test_write(world: World, tmp_path: Path) -> None:
    storage = world.backup_storage = MemoryBackupStorage()
    listing = storage.list

    async def nothing() -> catalog.Listing:
        return {}

    async with new_node(world, tmp_path) as ask:
        storage.is_down = True
        assert "cannot be reached" in (await ask(2 * SILENCE_S)).obstacle
        storage.is_down, storage.list = False, nothing  # type: ignore[method-assign]
        assert "does not show" in (await ask(2 * SILENCE_S)).obstacle
        storage.list = listing  # type: ignore[method-assign]
        assert await ask(2) == BackupVerdict()


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_new_node_waits_if_every_backup_is_damaged(world: World, tmp_path: Path) -> None:
    storage = await start_with_backups(world)
    only = await back_up(world, storage, b"1")
    await world.nodes[0].stop_gracefully()
    storage.files[only.name] = bytes(only.size_bytes)
    async with new_node(world, tmp_path) as ask:
        assert "incomplete or damaged" in (await ask(2 * SILENCE_S)).obstacle


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_new_node_waits_if_the_newest_backup_needs_a_missing_plugin(world: World, tmp_path: Path) -> None:
    await start_with_backups(world)
    await put(world, b"1")
    await world.nodes[0].stop_gracefully()
    async with new_node(world, tmp_path, plugins=()) as ask:
        obstacle = (await ask(2 * SILENCE_S)).obstacle
    assert "cannot restore the newest backup" in obstacle and Stopwatch.fsm_name in obstacle


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_stop_marker_does_not_skip_the_wait_for_another_clusters_newer_backup(
    world: World, tmp_path: Path
) -> None:
    storage = await start_with_backups(world)
    await put(world, b"1")
    await world.nodes[0].stop_gracefully()
    own = stored(storage)[0]
    storage.files[replace(own, cluster_id=OTHER, revision=own.revision + 1).name] = storage.files[own.name]
    async with new_node(world, tmp_path) as ask:
        assert "to make sure" in (await ask(5)).obstacle


@pytest.mark.simulation(seed=1)
async def test_only_one_of_two_groups_that_found_a_cluster_at_once_restores(world: World) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    restored: list[SimulatedNode] = []
    for node in world.nodes:
        await node.lose_disk()

    async def found(node: SimulatedNode) -> None:
        world.clusters[world.namespace] = world.random.randbytes(16), (Member(node.peer_id, node.incarnation),)
        if await restore_on(node):
            restored.append(node)
            node.start()

    with trio.move_on_after(3 * SILENCE_S):
        async with trio.open_nursery() as groups:
            for node in world.nodes[:2]:
                groups.start_soon(found, node)
    assert len(restored) == 1


@pytest.mark.parametrize(("request_s", "later_s"), [(0.01, 0), (1, 4.5)])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_only_one_of_two_nodes_that_begin_on_an_empty_folder_at_once_continues(
    world: World, request_s: float, later_s: float
) -> None:
    storage, node = MemoryBackupStorage(), world.nodes[0]
    storage.delay_s = lambda: request_s
    continued: list[int] = []

    async def found(number: int) -> None:
        await trio.sleep(number * later_s)
        folder = BackupFolder(storage, Random(number))
        restorer = Restorer(folder, "", world.registry(None), node.clock, Random(number), run_at_once, "")
        me, unused = Member(str(number), b""), cast(Any, None)
        if await restorer.restore(me, bytes([number]), "host", unused, unused, lambda why: None, session_ttl_s=1):
            continued.append(number)

    with trio.move_on_after(SILENCE_S + 20 * request_s):
        async with trio.open_nursery() as groups:
            for number in range(2):
                groups.start_soon(found, number)
    assert len(continued) == 1


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_cluster_warns_of_another_one_under_its_url_and_spares_its_backups(world: World) -> None:
    storage = await start_with_backups(world)
    own = await back_up(world, storage, b"0")
    theirs = replace(own, cluster_id=OTHER, revision=1)
    storage.files |= {theirs.name: bytes(own.size_bytes), SIGN_FILE: Sign(OTHER).encode()}
    await world.wait_until(lambda: f"another cluster, {OTHER}" in warnings(world.nodes[0]))
    written = [await back_up(world, storage, b"%d" % number) for number in (1, 2)]
    assert stored(storage) == [*written[::-1], theirs]


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_cluster_deletes_only_its_own_backups_and_those_of_its_predecessors(world: World) -> None:
    storage = await start_with_backups(world)
    own = await back_up(world, storage, b"0")
    theirs = replace(own, cluster_id=OTHER, revision=1)  # this cluster began empty, and has since overtaken it
    storage.files[theirs.name] = bytes(own.size_bytes)
    restored = await back_up(world, storage, b"1")
    assert theirs in stored(storage)
    await restored_value(world)
    await back_up(world, storage, b"2")
    await back_up(world, storage, b"3")
    assert theirs in stored(storage) and restored not in stored(storage)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_only_a_restored_cluster_deletes_the_backups_of_another_one(world: World) -> None:
    storage = await start_with_backups(world)
    own = await back_up(world, storage, b"0")
    late = replace(own, cluster_id=OTHER, revision=1)  # it arrived after this cluster had begun empty
    storage.files |= {late.name: bytes(own.size_bytes), Claim(2, own.cluster_id, (), (OTHER,)).name: b"x"}
    storage.files[replace(late, index=late.index + 1).name] = bytes(own.size_bytes)  # the newest one is kept anyway
    await back_up(world, storage, b"1")
    assert late in stored(storage)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_new_cause_of_a_problem_is_logged_once(world: World, caplog: pytest.LogCaptureFixture) -> None:
    storage = await start_with_backups(world)
    storage.is_down, storage.capacity_bytes = True, 0
    await trio.sleep(15)
    storage.is_down = False
    await trio.sleep(70)
    assert caplog.text.count("second one: memory://backups is full") == 1


@pytest.mark.simulation(seed=1)
async def test_a_superseded_cluster_warns_and_spares_the_newer_backups(world: World) -> None:
    storage = await start_with_backups(world)
    own = await back_up(world, storage, b"0")
    theirs = [replace(own, cluster_id=OTHER, revision=(1 << 50) - number) for number in range(3)]
    storage.files |= {one.name: bytes(own.size_bytes) for one in theirs}
    await back_up(world, storage, b"1")
    assert stored(storage)[:3] == theirs
    assert all("would not restore this cluster" in warnings(node) for node in world.nodes)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_restored_cluster_spares_the_backups_of_its_successor(world: World) -> None:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"0")
    assert await restored_value(world) == b"0"
    own = await back_up(world, storage, b"1")
    theirs = [replace(own, cluster_id=OTHER, revision=2 * own.revision - number) for number in range(3)]
    storage.files |= {one.name: bytes(own.size_bytes) for one in theirs}
    await back_up(world, storage, b"2")
    assert stored(storage)[:3] == theirs


@pytest.mark.simulation(seed=1)
async def test_a_follower_warns_if_the_leader_lacks_the_option(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    follower = next(node for node in world.nodes if node is not leader)
    await follower.kill()
    world.backup_storage, world.backup_interval_s = MemoryBackupStorage(), INTERVAL_S
    follower.start()
    await world.wait_until(lambda: follower.is_up and "the leader does not write" in warnings(follower), 60)


def old_sign(cluster_id: str, revision: int, *, is_stopped: bool = False) -> bytes:
    """Return a sign of life as tauraft 0.5.0 writes it."""
    fields = {"cluster_id": cluster_id, "host": "old", "revision": revision, "is_stopped": is_stopped, "nonce": "1"}
    return json.dumps(fields).encode()


async def stopped_cluster(world: World) -> MemoryBackupStorage:
    storage = await start_with_backups(world)
    await back_up(world, storage, b"1")
    await world.nodes[0].stop_gracefully()
    return storage


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_folder_without_claims_is_restored_at_once(world: World) -> None:
    storage = await stopped_cluster(world)
    del storage.files[first_claim(world)]
    storage.files[SIGN_FILE] = old_sign(stored(storage)[0].cluster_id, 9, is_stopped=True)
    with trio.fail_after(10):
        assert await restored_value(world) == b"1"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_restore_gives_way_to_a_member_that_has_signed_just_before_its_turn(world: World) -> None:
    storage = await stopped_cluster(world)
    storage.delay_s = lambda: 0.5

    async def resume() -> None:
        await world.wait_until(lambda: bool(bids(storage.sizes)))
        storage.files[SIGN_FILE] = Sign(stored(storage)[0].cluster_id).encode()

    await replace_cluster(world)
    world.nursery.start_soon(resume)
    assert not await restore_on(world.nodes[0])


@pytest.mark.parametrize("fault", ["refused", "dropped"])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_node_does_not_restore_until_it_has_read_its_claim_back(world: World, fault: str) -> None:
    storage = await stopped_cluster(world)
    write = storage.write
    if fault == "refused":
        storage.capacity_bytes = 0
    else:
        storage.write = lambda name, pieces: write(name.replace("claim", "lost"), pieces)  # type: ignore[method-assign]
    await replace_cluster(world)
    with trio.move_on_after(SILENCE_S) as waiting:
        await restore_on(world.nodes[0])
    assert waiting.cancelled_caught
    storage.capacity_bytes, storage.write = math.inf, write  # type: ignore[method-assign]
    assert await restore_on(world.nodes[0])


@pytest.mark.simulation(seed=1, replicas=1)
async def test_another_clusters_bid_holds_a_member_up_until_it_is_abandoned(world: World) -> None:
    storage = MemoryBackupStorage()
    storage.files[f"bid-{OTHER}-{'0' * 16}"] = b"x"
    folder = BackupFolder(storage, Random(0))
    for _ in range(2):
        with pytest.raises(Outbid):
            await folder.enter(Sign("aa"))
        await trio.sleep(SILENCE_S - 5)
    assert await folder.enter(Sign("aa")) is Standing.CURRENT
    await folder.tidy()
    assert not bids(storage.sizes)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_bid_is_withdrawn_without_the_permission_to_delete(world: World) -> None:
    async def refuse(name: str) -> None:
        raise StorageProblem("access denied")

    storage = MemoryBackupStorage()
    storage.delete = refuse  # type: ignore[method-assign]
    assert await BackupFolder(storage, Random(0)).enter(Sign("aa")) is Standing.CURRENT
    assert not bids(storage.sizes)


@pytest.mark.parametrize("evidence", ["sign", "old-sign", "copy"])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_no_empty_cluster_begins_in_a_folder_that_shows_data(world: World, tmp_path: Path, evidence: str) -> None:
    storage = await stopped_cluster(world)
    storage.files = {
        "sign": {SIGN_FILE: storage.files[SIGN_FILE]},
        "old-sign": {SIGN_FILE: old_sign(OTHER, 9)},
        "copy": {"monday.tar": storage.files[stored(storage)[0].name]},
    }[evidence]
    async with new_node(world, tmp_path) as ask:
        assert "to begin with an empty cluster" in (await ask(2 * SILENCE_S)).obstacle
        storage.files.clear()
        assert await ask(2) == BackupVerdict()


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_restore_needs_one_of_the_clusters_keys_unless_the_sign_is_deleted(
    world: World, tmp_path: Path
) -> None:
    storage = await stopped_cluster(world)
    storage.files[SIGN_FILE] = replace(Sign.decode(storage.files[SIGN_FILE]), key_names=("old",)).encode()
    async with new_node(world, tmp_path, key_names=("new", "old")) as ask:
        assert (await ask(2)).must_restore
    async with new_node(world, tmp_path, key_names=("new",)) as ask:
        assert "with the key old" in (await ask(2 * SILENCE_S)).obstacle
        del storage.files[SIGN_FILE]
        assert (await ask(2 * SILENCE_S)).must_restore


@pytest.mark.parametrize("has_data", [False, True])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_cluster_takes_over_a_foreign_folder_only_if_that_has_had_no_data(world: World, has_data: bool) -> None:
    storage = world.backup_storage = MemoryBackupStorage()
    world.backup_interval_s = INTERVAL_S
    storage.files = {Claim(1, OTHER).name: b"x", SIGN_FILE: Sign(OTHER, has_data=has_data).encode()}
    world.start_all()
    own = await back_up(world, storage, b"1")
    await trio.sleep(SILENCE_S)
    view = FolderView(storage.files[SIGN_FILE], storage.sizes)
    assert view.current == view.sign.cluster_id == (OTHER if has_data else own.cluster_id)
    assert ("would not restore" in warnings(world.nodes[0])) == has_data


@pytest.mark.simulation(seed=1, replicas=1)
async def test_an_idle_cluster_renews_its_backup_and_keeps_the_earlier_state(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.node.backups.writer.RENEW_AFTER_S", 60)
    storage = await start_with_backups(world)
    earlier, last = await back_up(world, storage, b"1"), await back_up(world, storage, b"2")
    await trio.sleep(150)
    renewed, kept = stored(storage)
    assert kept == earlier and 120 <= (renewed.taken_at - last.taken_at).total_seconds() <= 120 + 2 * INTERVAL_S
    assert await restored_value(world) == b"2"
