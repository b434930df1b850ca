"""The dense run of ``once``. All callers must get the same result, and the work must not run after it has one."""

from __future__ import annotations

from contextlib import suppress
from random import Random

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.once.handle import AsyncOnce, AsyncTurn
from tests.simulator.chaos.dense.holds import HoldSubject, draw_timeout, passes
from tests.simulator.chaos.dense.scene import Scene


class _WorkFailed(Exception):
    pass


class Once(HoldSubject):
    handles = (AsyncOnce,)

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._results: dict[str, bytes] = {}

    @property
    def _unfinished(self) -> str:
        return f"work/{len(self._results)}"

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        name = random.choice([self._unfinished] * 3 + list(self._results)[-1:])

        async def work(turn: AsyncTurn) -> str:
            self.rely_on(name, turn)
            self.require(name not in self._results or not passes(turn), f"{name} runs although it has a result")
            await self.work(turn, random)
            if random.random() < 0.5:
                raise _WorkFailed
            return str(turn.token)

        with suppress(_WorkFailed):
            result = await cluster.once(name).run(work, timeout=draw_timeout(random))
            self.require(result and self._results.setdefault(name, result) == result, f"{name} has two results")
            self.require(await cluster.once(name).result() == result, f"{name} has not stored its result")

    async def inspect(self, cluster: AsyncClient) -> None:
        info = await cluster.once(self._unfinished).info()
        self.require(info.state == "running" or not info.waiters, f"callers wait for work that is {info.state}")

    async def judge(self, cluster: AsyncClient) -> None:
        async def runner() -> object:
            return (await cluster.once(self._unfinished).info()).state == "running"

        await self.scene.require_none_left(runner, "abandoned work still counts as running")
        for name, result in self._results.items():
            self.require(await cluster.once(name).result() == result, f"{name} has lost its result")
