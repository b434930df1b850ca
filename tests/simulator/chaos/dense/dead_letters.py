"""The dense run of a plugin that fills a queue.

The plugin learns of each death of an item exactly once (SAFETY 120). An item that it has cancelled is never delivered.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random

from tauraft.commands import DeadLetter
from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.queues.handle import AsyncQueue
from tauraft_primitives.queues.messages import Declare
from tests.primitives.mailer import Mailer
from tests.simulator.chaos.dense.holds import linger, passes
from tests.simulator.chaos.dense.scene import Scene, Subject

CROWD = 120  # more than the timers that an entry normally fires


class DeadLetters(Subject):
    plugins = (Mailer,)

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._sent: list[str] = []
        self._cancelled: set[str] = set()
        self._deaths: set[tuple[str, int]] = set()  # (id, revision) of each dead letter that a program has seen
        self._burials: set[str] = set()  # the reasons, which are unique

    async def script(self) -> None:
        """Let a crowd of items die together, twice."""
        async with self.scene.actor() as actor:
            cluster, queue = actor.cluster, actor.cluster.queue("crowd", max_attempts=1)
            await cluster.submit(Declare("q", 2))
            ids = [self.scene.unique("crowd") for _ in range(CROWD)]
            await cluster.transaction(*[Mailer.send(id, queue="crowd") for id in ids])

            async def unreported(deaths: int) -> int:
                return deaths - len(await cluster.query(Mailer.received()))

            for deaths in (CROWD, 2 * CROWD):
                await queue.redrive()
                await queue.claim_many(CROWD, visibility=0.5)
                await self.scene.require_none_left(queue.len, "items have outlived their only attempt")
                await self.scene.require_none_left(partial(unreported, deaths), "deaths were not reported once")

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        queue, id = cluster.queue("q"), random.choice(self._sent[-8:] or ["missing"])
        match random.choice(("send", "send", "work", "work", "work", "recall", "revive")):
            case "send":
                self._sent.append(id := self.scene.unique("item"))
                await cluster.submit(Mailer.send(id, random.choice((0, 0, 0.5)), random.choice((None, None, "group"))))
            case "work":
                await self._work(queue, random)
            case "recall":
                await self._look_at(queue, id)
                if await cluster.submit(Mailer.recall(id)):
                    self._cancelled.add(id)
            case _:
                await self._look_at(queue, id)
                await queue.reschedule(id)

    async def _work(self, queue: AsyncQueue, random: Random) -> None:
        claim = await queue.claim(visibility=random.choice((1, 30)), timeout=1)
        self.require(claim.id not in self._cancelled or not passes(claim), f"{claim.id} was cancelled")
        await linger(random)
        match random.choice(("ack", "nack", "nack", "bury", "leave")):
            case "ack":
                await claim.ack()
            case "nack":
                await claim.nack(0)
            case "bury":
                await claim.bury(reason := self.scene.unique("reason"))
                self._burials.add(reason)

    async def _look_at(self, queue: AsyncQueue, id: str) -> None:
        if (item := await queue.get(id)) is not None and item.state == "dead":
            self._deaths.add((id, item.revision))

    async def judge(self, cluster: AsyncClient) -> None:
        queue = cluster.queue("q")
        for item in await queue.dead():
            await self._look_at(queue, item.id)
        self.require(self._deaths or self._burials, "no item has died, so nothing was put to the test")

        async def unreported() -> set[object]:
            letters: tuple[DeadLetter, ...] = await cluster.query(Mailer.received())
            counts = Counter((letter.id, letter.revision) for letter in letters)
            self.require(len(counts) == len(letters), f"a death was reported twice: {counts.most_common(1)}")
            return {*(self._deaths - counts.keys()), *(self._burials - {letter.reason for letter in letters})}

        await self.scene.require_none_left(unreported, "these deaths were not reported")
