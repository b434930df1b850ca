"""The dense runs of groups and of partitioners."""

from __future__ import annotations

from random import Random
from typing import Final

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.groups.handle import AsyncGroup, AsyncMembership
from tauraft_primitives.partitions.handle import AsyncPartition, AsyncPartitioner
from tests.simulator.chaos.dense.endings import end_calls_and_sessions
from tests.simulator.chaos.dense.holds import HoldSubject, passes
from tests.simulator.chaos.dense.scene import tolerating_faults

PARTITIONS: Final = 3


class Groups(HoldSubject):
    handles = (AsyncGroup, AsyncMembership)
    think_s = 0.4

    async def script(self) -> None:
        await end_calls_and_sessions(self.scene)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        group = cluster.group("services")
        async with group.join(id=f"member-{random.randrange(4)}", timeout=random.choice((0, 1))) as member:
            self.rely_on(member.id, member)
            await self.work(member, random)
            token = member.token  # it changes if the member rejoins in a new session
            await member.update(b"new")
            if random.random() < 0.5:
                members = (await group.info()).members
            else:
                async with group.watch() as watch:
                    members = await watch.next(2)
            is_listed = (token, b"new") in [(one.token, one.metadata) for one in members]
            self.require(is_listed or member.token != token or not passes(member), f"{member} is not in {members}")
            if random.random() < 0.5:
                await member.leave()

    async def judge(self, cluster: AsyncClient) -> None:
        await self.scene.require_none_left(cluster.group("services").members, "members that have left are listed")


class Partitions(HoldSubject):
    handles = (AsyncPartitioner, AsyncPartition)

    async def script(self) -> None:
        async def take(cluster: AsyncClient) -> AsyncPartition:
            return await (await cluster.partitioner("lost", 1).__aenter__()).next()

        await self.lose_a_holder("the partition", take, waiters=1)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        async with cluster.partitioner("shards", PARTITIONS) as worker, trio.open_nursery() as nursery:
            with trio.move_on_after(random.uniform(0.2, 2)), tolerating_faults():
                async for partition in worker:
                    self.rely_on(f"partition {partition.partition}", partition)
                    nursery.start_soon(self._serve, partition, random)

    async def _serve(self, partition: AsyncPartition, random: Random) -> None:
        with tolerating_faults():
            async with partition:
                await trio.sleep(random.random())
                await self.work(partition, random)

    async def inspect(self, cluster: AsyncClient) -> None:
        info = await cluster.partitioner("shards", PARTITIONS).info()
        unassigned = [one.partition for one in info.partitions if not (one.holder or one.next)]
        self.require(not (info.workers and unassigned), f"no worker is assigned the partitions {unassigned}")

    async def judge(self, cluster: AsyncClient) -> None:
        async def workers() -> object:
            return (await cluster.partitioner("shards", PARTITIONS).info()).workers

        await self.scene.require_none_left(workers, "workers that have left are listed")
