"""The dense run of cron, which checks that no tick is lost. ``../cron_jobs.py`` plays cron's other rules."""

from __future__ import annotations

from random import Random

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.cron.handle import AsyncSchedules, AsyncTick
from tests.simulator.chaos.dense.holds import HoldSubject
from tests.simulator.chaos.dense.scene import Scene


class Ticks(HoldSubject):
    handles = (AsyncSchedules, AsyncTick)
    spared_faults = ("step_wall",)  # a job catches up on at most 1,000 ticks
    think_s = 1.0

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._finished: set[int] = set()  # the second of each tick whose function has returned

    def prepare(self, cluster: AsyncClient) -> None:
        @cluster.cron("* * * * * *", name="job", misfire="all", overlap="allow", run_on="any")
        async def job(tick: AsyncTick) -> None:
            self.rely_on(f"the tick of {tick.scheduled_at}", tick)
            await trio.sleep(self._random.uniform(0, 0.5))
            self._finished.add(int(tick.scheduled_at.timestamp()))

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        for row in await cluster.schedules.history("job", 5):
            has_finished = int(row.scheduled_at.timestamp()) in self._finished
            self.require(row.state != "OK" or has_finished, f"a tick counts as done, but has not finished: {row}")

    async def judge(self, cluster: AsyncClient) -> None:
        last = int((await cluster.schedules.next("job", 1))[0].timestamp())

        async def missing() -> object:
            return sorted(set(range(min(self._finished, default=last), last + 1)) - self._finished)

        await self.scene.require_none_left(missing, "the ticks of these seconds are lost")
