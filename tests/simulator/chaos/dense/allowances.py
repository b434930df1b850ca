"""The dense run of ids and rate limits. No id is issued twice, and no period has more tokens than the limit allows."""

from __future__ import annotations

from random import Random
from typing import Final

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import CLOCK_RATES
from tauraft_primitives.counters.handle import AsyncIds
from tauraft_primitives.rates.handle import AsyncRateLimit
from tests.simulator.chaos.dense.scene import Scene, Subject

RATE: Final = 4
BURST: Final = 3


class Allowances(Subject):
    handles = (AsyncIds, AsyncRateLimit)
    think_s = 0.4

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._issued: set[int] = set()
        self._asked_s: list[float] = []  # when each granted token was requested

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        if random.random() < 0.3:
            ids = cluster.ids("orders", block=2)
            for _ in range(3):
                id = await ids.next()
                self.require(id not in self._issued, f"the id {id} was issued twice")
                self._issued.add(id)
            return
        limit, asked_s = cluster.rate_limit("calls", RATE, BURST), trio.current_time()
        if not await limit.try_acquire():
            await limit.acquire(timeout=random.choice((0.1, 2)))
        self._asked_s.append(asked_s)
        for tokens, since_s in enumerate(sorted(self._asked_s, reverse=True), 1):
            period_s = trio.current_time() - since_s
            is_allowed = tokens <= BURST + RATE * period_s * max(CLOCK_RATES) + 0.01
            self.require(is_allowed, f"a rate limit granted {tokens} tokens in {period_s:.3f} s")

    async def judge(self, cluster: AsyncClient) -> None:
        async def missing() -> int:
            info = await cluster.rate_limit("calls", RATE, BURST).info()
            return info.waiters + BURST - info.available

        await self.scene.require_none_left(missing, "an unused rate limit has waiters or lacks tokens")
