"""The dense run of leases. An attached key must exist while its lease passes ``check()``, and end with the lease."""

from __future__ import annotations

from random import Random

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.kv.messages import DescribeLease
from tauraft_primitives.leases.handle import AsyncLease
from tests.simulator.chaos.dense.holds import HoldSubject, linger, passes
from tests.simulator.chaos.dense.scene import Scene


class Leases(HoldSubject):
    handles = (AsyncLease,)
    think_s = 0.5

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._offers: dict[int, int] = {}  # the lease that is being transferred to each session
        self._last_session = 0

    async def script(self) -> None:
        async with self.scene.actor() as slow, self.scene.actor() as other:
            self.rely_on("the transferred lease", lease := await slow.cluster.lease(5))
            with self.scene.slow_answers(slow.name, 1):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(lease.transfer, other.cluster.session.id)
                    while (info := await other.cluster.query(DescribeLease(lease.id))) and info.token == lease.token:
                        await trio.sleep(0.1)
                    self.rely_on("the transferred lease", await other.cluster.lease(5, adopt=lease.id))

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        self._last_session = session = cluster.session.id
        offer = self._offers.pop(session, None)
        async with await cluster.lease(random.choice((1, 3)), adopt=offer) as lease:
            self.rely_on(key := f"lease/{lease.id}", lease)
            if offer is None:
                await cluster.kv.put(key, b"", attach=lease)
            await linger(random)
            self.require(await cluster.kv.get(key) or not passes(lease), f"{key} passes check(), but its key is gone")
            match random.choice(("keep", "transfer", "revoke")):
                case "keep":
                    self.require(await lease.keep_alive() <= lease.ttl, f"{key} has more time left than its TTL")
                    self.require(await lease.info() or not passes(lease), f"{key} passes check(), but has ended")
                    return
                case "transfer" if self._last_session not in (0, session):
                    self._offers[self._last_session] = lease.id
                    await lease.transfer(self._last_session)
                case _:
                    await lease.revoke()
                    self.require(await cluster.kv.get(key) is None, f"{key} was revoked, but its key remains")
        await self.require_ended(cluster, lease)

    async def judge(self, cluster: AsyncClient) -> None:
        await self.scene.require_none_left(lambda: cluster.kv.count("lease/"), "keys have outlived their leases")
