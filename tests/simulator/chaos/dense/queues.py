"""The dense run of queues.

An item, and a group of items, has one worker at a time. An accepted item stays in the queue until a program asks for its
removal. An item that was refused, acknowledged or cancelled is never delivered afterwards.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from unittest.mock import patch

import trio

from tauraft import errors
from tauraft.commands import Ack, Add
from tauraft.facade.cluster import AsyncClient
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft_primitives.queues.handle import AsyncClaim, AsyncQueue
from tauraft_primitives.queues.messages import Declare
from tests.simulator.chaos.dense.holds import HoldSubject, linger, passes
from tests.simulator.chaos.dense.scene import Scene


class Queues(HoldSubject):
    handles = (AsyncQueue, AsyncClaim)

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._accepted: list[str] = []
        self._maybe_gone: set[str] = set()
        self._gone: set[str] = set()

    async def script(self) -> None:
        async with self.scene.actor() as slow, self.scene.actor() as other:
            for name in ("lost", "shortened"):
                await other.cluster.queue(name).put(b"")
            await self.lose_a_holder("the item", lambda one: one.queue("lost").claim(visibility=600, timeout=None))
            self.rely_on("the shortened claim", claim := await slow.cluster.queue("shortened").claim(visibility=600))

            async def shorten() -> None:
                with self.scene.slow_answers(slow.name, 1.5), suppress(errors.StaleClaim):
                    await claim.extend(0.5)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(shorten)
                self.rely_on("the shortened claim", await other.cluster.queue("shortened").claim(timeout=10))
            await self._count_an_overdue_claim(other.cluster.queue("overdue"))

    async def _count_an_overdue_claim(self, queue: AsyncQueue) -> None:
        """Ask for the statistics while the entry that ends a claim is late (SAFETY 52)."""

        async def count() -> None:
            self.require((await queue.stats()).claimed == 0, "an expired claim was counted")

        await queue.put(b"")
        await queue.claim(visibility=0.5)
        async with trio.open_nursery() as nursery:
            with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
                await trio.sleep(1)
                nursery.start_soon(count)
                await trio.sleep(0.3)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        queue, visibility = cluster.queue("jobs", background_ack=random.random() < 0.3), random.choice((1, 3, 600))
        match random.choice(("put", "put", "manage", "block", "block", "block", "many")):
            case "put":
                await self._put(queue, random)
            case "manage":
                await self._manage(cluster, queue, random)
            case "block":
                async with queue.claim(visibility=visibility, timeout=random.choice((0, 1))) as claim:
                    self._claimed(claim)
                    await self._settle(cluster, claim, random)
            case _:
                claims = await queue.claim_many(2, visibility=1, timeout=0.5)
                for claim in claims:
                    self._claimed(claim)
                if random.random() < 0.5:
                    await self._ack_all(queue, claims, random)
                else:
                    await self._settle(cluster, claims[0], random)  # a second claim is left to expire

    async def _put(self, queue: AsyncQueue, random: Random) -> None:
        id, group = self.scene.unique("item"), random.choice((None, None, "the group"))
        try:
            put = await queue.put(b"", id=id, group=group, delay=random.choice((0, 0, 0.5)), timeout=2)
        except errors.TauraftError as error:
            if error.outcome == "not-applied":
                self._gone.add(id)
            raise
        self.require(not put.duplicate, f"the new {id} counts as a duplicate")
        self._accepted.append(id)

    async def _manage(self, cluster: AsyncClient, queue: AsyncQueue, random: Random) -> None:
        id = random.choice(self._accepted[-3:] or ["missing"])
        match random.choice(("cancel", "reschedule", "redrive", "limit", "count", "put many")):
            case "count":
                kept = set(self._accepted)
                stats = await queue.stats()
                kept -= self._maybe_gone
                total = stats.ready + stats.delayed + stats.claimed + stats.dead
                self.require(total >= len(kept), f"{stats} lacks some of {len(kept)} accepted items")
            case "limit":
                await cluster.submit(Declare(queue.name, random.choice((1, 2, 20))))
            case "cancel":
                self._maybe_gone.add(id)
                if await queue.cancel(id):
                    self._gone.add(id)
            case "reschedule":
                await queue.reschedule(id, random.random())
            case "redrive":
                await queue.redrive()
            case _:
                self._accepted.extend([one.id for one in await queue.put_many([b"", b""])])

    def _claimed(self, claim: AsyncClaim) -> None:
        self.rely_on(claim.group or claim.id, claim)
        self.require(claim.id not in self._gone or not passes(claim), f"{claim.id} was delivered after its removal")

    async def _ack_all(self, queue: AsyncQueue, claims: list[AsyncClaim], random: Random) -> None:
        await linger(random)
        self._maybe_gone.update(claim.id for claim in claims)
        await queue.ack_many(claims)
        for claim in claims:
            self.require(claim.id not in self._gone, f"{claim.id} was removed twice")
            self._gone.add(claim.id)

    async def _settle(self, cluster: AsyncClient, claim: AsyncClaim, random: Random) -> None:
        if random.random() < 0.3:
            await claim.extend(random.choice((0.3, 2)))
        await linger(random)
        how = random.choice(("ack", "ack", "transaction", "leave", "nack", "snooze", "bury"))
        if how in ("ack", "transaction", "leave"):
            self._maybe_gone.add(claim.id)
        match how:
            case "ack":
                await claim.ack()
            case "transaction":
                _, effects = await cluster.transaction(Ack(claim.token), Add(claim.id, 1))
                self.require(effects == 1, f"{claim.id} has had {effects} effects")
            case "nack":
                await claim.nack(random.choice((0, 0.3)))
            case "snooze":
                await claim.snooze(0.3)
            case "bury":
                await claim.bury("chaos")
        if how in ("ack", "transaction"):
            self.require(claim.id not in self._gone, f"{claim.id} was removed twice")
            self._gone.add(claim.id)

    async def judge(self, cluster: AsyncClient) -> None:
        queue = cluster.queue("jobs")

        async def drain() -> int:
            await queue.redrive()
            with suppress(errors.QueueEmpty):
                while True:
                    id = (await queue.pop()).id
                    self.require(id not in self._gone, f"{id} was delivered after its removal")
                    self._gone.add(id)
            return await queue.len() + len(await queue.dead())

        await self.scene.require_none_left(drain, "items cannot be claimed")
        lost = sorted(set(self._accepted) - self._maybe_gone - self._gone)
        self.require(not lost, f"the items {lost} are lost")
