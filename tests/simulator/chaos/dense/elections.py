"""The dense run of elections."""

from __future__ import annotations

from functools import partial
from random import Random

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.elections.handle import AsyncElection, AsyncTerm
from tests.simulator.chaos.dense.holds import HoldSubject, draw_timeout, passes


class Elections(HoldSubject):
    handles = (AsyncElection, AsyncTerm)

    async def script(self) -> None:
        await self.lose_a_holder("the election", lambda cluster: cluster.election("lost").campaign())
        await self._hand_over("resignation")
        await self._hand_over("transfer")

    async def _hand_over(self, how: str) -> None:
        """Let the successor learn of its election long before the old leader gets its answer."""

        async def campaign(election: AsyncElection) -> None:
            self.rely_on(f"the election with a {how}", await election.campaign(timeout=10))

        async with self.scene.actor() as slow, self.scene.actor() as other, trio.open_nursery() as nursery:
            await campaign(election := slow.cluster.election(how))
            nursery.start_soon(campaign, other.cluster.election(how))
            await trio.sleep(0.5)
            with self.scene.slow_answers(slow.name, 0.5):
                await (election.transfer(other.cluster.session.id) if how == "transfer" else election.resign())

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        election = cluster.election(self.contested_name(), min_tenure=random.choice((0, 0, 0.2)))
        lead, priority = partial(self._lead, election, random), random.randrange(2)
        if random.random() < 0.5:
            await election.run(lead, priority=priority, timeout=draw_timeout(random))
        else:
            async with await election.campaign(priority=priority, timeout=draw_timeout(random)) as term:
                await lead(term)

    async def _lead(self, election: AsyncElection, random: Random, term: AsyncTerm) -> None:
        self.rely_on(election.name, term)
        await self.work(term, random)
        match random.choice(("proclaim", "observe", "transfer", "resign")):
            case "proclaim":
                await election.proclaim(b"new")
                leader = await election.leader()
                is_own = leader is not None and (leader.token, leader.value) == (term.token, b"new")
                self.require(is_own or not passes(term), f"{term} passes check(), but the leader is {leader}")
            case "observe":
                async with election.observe() as leaders:
                    leader = await leaders.next(2)
                is_own = leader is not None and leader.token == term.token
                self.require(is_own or not passes(term), f"{term} passes check(), but a watch reports {leader}")
            case "transfer":
                if candidates := (await election.info()).candidates:
                    await election.transfer(random.choice(candidates).session)
            case _:
                await election.resign()

    async def inspect(self, cluster: AsyncClient) -> None:
        info = await cluster.election(self.recent_name()).info()
        self.require(info.leader or info.delayed_until or not info.candidates, "no candidate has been elected")

    async def judge(self, cluster: AsyncClient) -> None:
        async def users() -> object:
            infos = [await cluster.election(name).info() for name in self.names]
            return [info for info in infos if info.leader or info.candidates]

        await self.scene.require_none_left(users, "an election that everybody has left is still in use")
