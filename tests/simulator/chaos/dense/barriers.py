"""The dense run of gates, latches and barriers. Nobody passes early, and nobody waits at one that is open."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Final

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.barriers.handle import AsyncCyclicBarrier, AsyncDoubleBarrier, AsyncGate, AsyncLatch
from tests.simulator.chaos.dense.holds import linger
from tests.simulator.chaos.dense.scene import Scene, Subject

PARTIES: Final = 2
KINDS: Final = ("gate", "latch", "cyclic", "double")


class Barriers(Subject):
    handles = (AsyncGate, AsyncLatch, AsyncCyclicBarrier, AsyncDoubleBarrier)
    think_s = 0.3

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._begun, self._passed = Counter[str](), Counter[str]()

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        name = self.scene.current("round", 1)
        match KINDS[int(name.partition("/")[2]) % len(KINDS)]:
            case "gate" if random.random() < 0.4:
                self._begun[name] += 1
                await (gate := cluster.gate(name)).open()
                self.require(await gate.is_open() and not (await gate.info()).waiters, "an opened gate blocks")
            case "gate":
                await cluster.gate(name).wait(1)
                self.require(self._begun[name], "a closed gate was passed")
            case "latch":
                self._begun[name] += 1
                await (latch := cluster.latch(name, PARTIES)).count_down()
                await latch.wait(1)
                self.require(self._begun[name] >= PARTIES, "a latch opened early")
                self.require(not (await latch.info()).waiters, "an open latch has waiters")
            case "cyclic":
                self._begun[name] += 1
                await cluster.cyclic_barrier(name, PARTIES).wait(1)
                self._pass(name)
            case _:
                self._begun[name] += 1
                await (barrier := cluster.double_barrier(name, PARTIES)).enter(1)
                self._pass(name)
                await linger(random)
                await barrier.leave(1)

    def _pass(self, name: str) -> None:
        self._passed[name] += 1
        passed, begun = self._passed[name], self._begun[name]
        self.require(passed <= begun - begun % PARTIES, f"{passed} parties passed a barrier at which {begun} arrived")
