"""Starts and stops simulated pods that share a backup folder."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio

from tauraft.node.backups.catalog import SIGN_FILE, Sign
from tauraft.node.backups.folder import SILENCE_S, BackupFolder
from tauraft.node.backups.resuming import FolderChecks, MemberDisk
from tauraft.node.formation_records import FolderRecord, Records
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
from tauraft.storage.data_dir import NamespacePaths
from tauraft.storage.member_record import load_member
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft.util.addresses import normal
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.pods import SERVICE, Pod

KEY, OTHER_KEY = "a" * 8, "b" * 8


class Deployment:
    def __init__(self, world: World) -> None:
        self.world, self.pods = world, list[Pod]()
        self.storage = world.backup_storage = MemoryBackupStorage()
        world.nodes = self.pods  # type: ignore[assignment]

    @property
    def sign(self) -> Sign:
        return Sign.decode(self.storage.files.get(SIGN_FILE))

    def start(self, count: int, *, expect: int, is_disposable: bool = True) -> list[Pod]:
        """Start ``count`` more pods, and list all pods that have not exited in DNS."""
        new = [Pod(self.world, len(self.pods) + number, expect, is_disposable=is_disposable) for number in range(count)]
        self.pods += new
        for pod in new:
            pod.start()
        running = [pod for pod in self.pods if pod.is_running or pod in new]
        self.world.network.names[normal(SERVICE)] = tuple(f"/memory/{pod.peer_id}" for pod in running)
        return new

    async def begin(self, count: int, *, is_disposable: bool = True) -> list[Pod]:
        """Start a cluster, and wait until its first write is backed up."""
        self.world.backup_interval_s = 2
        pods = self.start(count, expect=count, is_disposable=is_disposable)
        await self.until_ready(pods)
        await self.put(pods[0], b"old")
        await trio.sleep(3)
        return pods

    def restart(self, pods: list[Pod]) -> None:
        """Start ``pods`` again with their disks."""
        for pod in pods:
            pod.start()
        self.start(0, expect=1)

    async def until_united(self, pods: list[Pod]) -> None:
        """Wait until ``pods`` are ready, and check that they never run the replicas of two clusters meanwhile."""
        with trio.fail_after(3 * SILENCE_S):
            while len(clusters_of(pods)) <= 1 and not all(pod.is_ready for pod in pods):
                await trio.sleep(0.01)
        assert len(clusters_of(pods)) == 1

    async def until_ready(self, pods: list[Pod]) -> None:
        with trio.move_on_after(2 * SILENCE_S):
            await self.world.wait_until(lambda: all(pod.is_ready for pod in pods), 3 * SILENCE_S)
        assert [pod.namespace and pod.namespace.unavailable_reason for pod in pods if not pod.is_ready] == []

    async def put(self, pod: Pod, value: bytes) -> None:
        async with self.world.client(host=pod) as client:
            await client.submit(Put("key", value))

    async def get(self, pod: Pod) -> bytes:
        async with self.world.client(host=pod) as client:
            return bytes((await client.query(Get("key"))).value)


def clusters_of(pods: list[Pod]) -> set[bytes]:
    return {pod.replica.roster.cluster_id for pod in pods if pod.replica is not None}


async def add(deployment: Deployment, count: int = 1, key: str = KEY, apart: Sequence[Pod] = ()) -> list[Pod]:
    """Start pods that cannot reach those in ``apart``, and wait until they are ready."""
    pods = deployment.start(count, expect=count)
    for pod in pods:
        pod.key_names = (key,)
        for other in apart:
            deployment.world.network.cut(pod.peer_id, other.peer_id)
    await deployment.until_ready(pods)
    return pods


def records_of(pod: Pod) -> Records:
    return Records(pod.disk, NamespacePaths(pod.make_folder(pod.world.namespace)))


def checks_of(pod: Pod, key: str = KEY, *, is_disposable: bool = True) -> FolderChecks:
    """Return the checks of the next start of a stopped pod. A refusal would fail the simulation if the pod ran them."""
    world, paths = pod.world, NamespacePaths(pod.make_folder(pod.world.namespace))
    member, snapshots = load_member(pod.disk, paths.path), SnapshotStore(paths.snapshots, files=pod.disk)
    assert member is not None and world.backup_storage is not None
    disk = MemberDisk(paths.path, member, records_of(pod), snapshots, pytest.fail, is_disposable)
    folder = BackupFolder(world.backup_storage, world.random, lambda: (key,))
    return FolderChecks(folder, disk, pod.peer_id, pod.clock, world.random)


async def may_resume(pod: Pod, key: str = KEY, *, is_disposable: bool = True, has_run: bool = True) -> bool:
    with trio.fail_after(3 * SILENCE_S):
        return await checks_of(pod, key, is_disposable=is_disposable).may_resume(print, pytest.fail, has_run=has_run)


async def is_in_doubt(pod: Pod, *, finds_leader: bool = False) -> bool:
    """Return whether a stopped pod would wait, because the folder may be a copy."""

    async def is_running() -> bool:
        return finds_leader

    reasons = [""]
    with trio.move_on_after(SILENCE_S):
        await checks_of(pod).may_resume(reasons.append, is_running, has_run=True)
        return False
    return "claim-backups" in reasons[-1]


async def made_by_hand(deployment: Deployment, key: str = KEY, *, is_restore: bool = True) -> Pod:
    """Return a stopped pod with a disk like the one that `tauraft restore` or `tauraft recover` leaves."""
    world, source = deployment.world, deployment.sign.cluster_id
    copy = world.backup_storage = MemoryBackupStorage()
    copy.files = {name: data for name, data in deployment.storage.files.items() if source in name and ".tar" in name}
    copy.files[SIGN_FILE] = Sign(source, is_stopped=True, has_data=True).encode()
    [pod] = await add(deployment, key=key, apart=[one for one in deployment.pods if one.is_running])
    await pod.kill()
    records_of(pod).save_folder_record(FolderRecord())
    records_of(pod).save_origin(source, records_of(pod), is_restore=is_restore)
    world.backup_storage = deployment.storage
    return pod


async def stopped_pod(deployment: Deployment, *, is_disposable: bool = True) -> Pod:
    [pod] = await deployment.begin(1, is_disposable=is_disposable)
    await pod.terminate()
    return pod
