"""Starts and stops simulated pods that share a backup folder."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from tauraft.addresses import normal
from tauraft.node.backups.catalog import SIGN_FILE, Sign
from tauraft.node.backups.folder import SILENCE_S
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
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
    return {pod.replica.cluster_id for pod in pods if pod.replica is not None}


async def add(deployment: Deployment, count: int = 1, key: str = KEY, apart: Sequence[Pod] = ()) -> list[Pod]:
    """Start pods that cannot reach those in ``apart``, and wait until they are ready."""
    pods = deployment.start(count, expect=count)
    for pod in pods:
        pod.key_names = (key,)
        for other in apart:
            deployment.world.network.cut(pod.peer_id, other.peer_id)
    await deployment.until_ready(pods)
    return pods


async def stopped_pod(deployment: Deployment, *, is_disposable: bool = True) -> Pod:
    [pod] = await deployment.begin(1, is_disposable=is_disposable)
    await pod.terminate()
    return pod
