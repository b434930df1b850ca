"""A replica recovers its state after a crash at any step of taking, deleting or installing a snapshot (SAFETY 24)."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from tauraft.storage.log_store import StorageFull
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost
from tests.server.replica.cluster import Cluster, Node, take_snapshot


def power_cut(node: Node, random: Random) -> None:
    node.files.reboot(random)
    node.start()


def death_of_the_process(node: Node, random: Random) -> None:
    node.files.restart_process()
    node.start()


def death_and_a_power_cut_later(node: Node, random: Random) -> None:
    """Restart the process, then cut the power. The second process sees unsynced data that the third one has lost."""
    node.files.restart_process()
    node.start()
    node.files.reboot()
    node.start()


def death_and_a_power_cut_while_it_starts_again(node: Node, random: Random) -> None:
    node.files.restart_process()
    node.files.lose_power_after(random.randrange(8))
    try:
        node.start()
    except PowerLost:
        pass
    node.files.reboot()
    node.start()


pytestmark = [pytest.mark.slow, pytest.mark.untimed]

CRASHES: tuple[Callable[[Node, Random], None], ...] = (
    power_cut,
    death_of_the_process,
    death_and_a_power_cut_later,
    death_and_a_power_cut_while_it_starts_again,
)


def on(disks: dict[str, MemoryFileSystem]) -> Cluster:
    cluster = Cluster("".join(disks))
    for letter, disk in disks.items():
        cluster.nodes[letter].files = disk.copy()
    return cluster.start()


def away(sender: str, to: str, frame: bytes) -> bool:
    return "c" in (sender, to)


def write(cluster: Cluster, count: int) -> None:
    for _ in range(count):
        cluster["a"].propose_system(cluster["a"].maintenance.upkeep.announcement())
        cluster.tick()


@pytest.mark.parametrize("crash", CRASHES)
def test_a_replica_recovers_from_a_crash_at_any_step_of_taking_a_snapshot(
    crash: Callable[[Node, Random], None],
) -> None:
    begun = Cluster("a").start()
    for _ in range(4):
        write(begun, 3)
        take_snapshot(begun["a"])
    write(begun, 3)
    disks = {"a": begun.nodes["a"].files}
    for operation in range(100):
        cluster = on(disks)
        node, applied = cluster.nodes["a"], cluster["a"].machine.applied_index
        node.files.lose_power_after(operation)
        try:
            take_snapshot(node.replica)
            cluster["a"].log.store.compact_prefix(applied - 1)
        except PowerLost:
            crash(node, Random(operation))
            cluster.tick(2)
            assert node.replica.machine.applied_index > applied, operation
        else:
            assert operation > 10
            return


def test_a_full_disk_during_a_snapshot_keeps_the_earlier_snapshots() -> None:
    begun = Cluster("a").start()
    for _ in range(4):
        write(begun, 3)
        take_snapshot(begun["a"])
    write(begun, 3)
    for operation in range(100):
        cluster = on({"a": begun.nodes["a"].files})
        node, applied = cluster.nodes["a"], cluster["a"].machine.applied_index
        before = {manifest.meta.index for manifest in node.snapshot_store().list()}
        node.files.fill_up_after(operation, 20)
        begun_at = node.files.operations
        try:
            take_snapshot(node.replica)
        except StorageFull:
            assert {manifest.meta.index for manifest in node.snapshot_store().list()} == before
        else:
            assert applied in {manifest.meta.index for manifest in node.snapshot_store().list()}
        is_over = node.files.operations - begun_at <= operation
        node.files.make_room()
        write(cluster, 2)
        assert take_snapshot(node.replica) > applied
        node.crash()
        node.start()
        assert node.replica.machine.applied_index > applied
        if is_over:
            assert operation > 10
            return


def test_a_damaged_snapshot_is_replaced_by_the_previous_snapshot_and_the_log() -> None:
    cluster = Cluster("a").start()
    node = cluster.nodes["a"]
    for life in range(3):
        node.replica.compaction.snapshot_commands = 4
        for _ in range(3):
            write(cluster, 6)
            take_snapshot(node.replica)
        write(cluster, 2)
        applied, digest = node.replica.machine.applied_index, node.replica.machine.tables.digest()
        newest = node.snapshot_store().list()[0]
        node.files.flip(f"/node/snapshots/{newest.directory_name}/{newest.files[0].name}", 10)
        node.crash()
        node.start()
        cluster.tick(2)
        assert node.replica.machine.applied_index > applied, life
        assert node.replica.machine.tables.digest() == digest


def one_behind_a_snapshot() -> dict[str, MemoryFileSystem]:
    """Return the disks of three members, where c is so far behind that it needs a snapshot."""
    begun = Cluster("abc").start()
    begun.elect("a")
    begun.drops = away
    write(begun, 5)
    take_snapshot(begun["a"])
    begun["a"].log.store.compact_prefix(begun["a"].machine.applied_index)
    return {letter: node.files for letter, node in begun.nodes.items()}


def led_by_a(disks: dict[str, MemoryFileSystem]) -> Cluster:
    cluster = on(disks)
    cluster.drops = away
    cluster.elect("a")
    cluster.drops = lambda sender, to, frame: False
    assert cluster["c"].machine.applied_index < cluster["a"].machine.applied_index
    return cluster


@pytest.mark.parametrize("crash", CRASHES)
def test_a_follower_catches_up_after_a_crash_at_any_step_of_a_snapshot_install(
    crash: Callable[[Node, Random], None],
) -> None:
    disks = one_behind_a_snapshot()
    for operation in range(100):
        cluster = led_by_a(disks)
        late = cluster.nodes["c"]
        late.files.lose_power_after(operation)
        try:
            cluster.tick(20)
        except PowerLost:
            cluster.frames.clear()
            crash(late, Random(operation))
            cluster.tick(40)
            assert late.replica.machine.applied_index == cluster["a"].machine.applied_index, operation
        else:
            assert operation > 10
            assert late.replica.machine.applied_index == cluster["a"].machine.applied_index
            return


def test_a_full_disk_only_delays_a_snapshot_install() -> None:
    disks = one_behind_a_snapshot()
    for operation in range(100):
        cluster = led_by_a(disks)
        late = cluster["c"]
        files = cluster.nodes["c"].files
        files.fill_up_after(operation, 20)
        cluster.tick(20)
        if late.machine.applied_index == cluster["a"].machine.applied_index:
            assert operation > 10
            return
        files.make_room()
        cluster.tick(40)
        assert late.machine.applied_index == cluster["a"].machine.applied_index, operation
