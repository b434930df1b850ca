"""The dense run of blocks that lose their hold, and then try to write. None of those writes may take effect.

The loss must stop nothing else, and must not get an item acknowledged without its work (SAFETY 80 and 81).
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from random import Random
from typing import Final

import trio

from tauraft import Compare, errors
from tauraft.commands import Ack, Put
from tauraft.facade.cluster import AsyncClient
from tests.simulator.chaos.dense.holds import Checkable, passes
from tests.simulator.chaos.dense.scene import Subject, tolerating_faults

KINDS: Final = ("lock", "expiring lock", "permit", "write lock", "leadership", "lease", "claim")
NEVER_TRUE: Final = (Compare("missing", "exists", "==", True),)


class LostBlocks(Subject):
    async def script(self) -> None:
        async with self.scene.actor(ttl_s=2) as holder, self.scene.actor() as operator:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_block, holder.cluster, "expiring lock", "ttl", 2)
                nursery.start_soon(self._run_block, holder.cluster, "lock", "break", 2)
                await trio.sleep(0.5)
                await operator.cluster.lock("lock/break").break_("chaos")
            async with trio.open_nursery() as nursery:
                for kind in KINDS:
                    nursery.start_soon(self._run_block, holder.cluster, kind, "session", 4)
                await trio.sleep(0.5)
                with self.scene.cut_off(holder.name):
                    await trio.sleep(2.1)
            for is_explicit in (False, True):
                await self._run_batch(operator.cluster, is_explicit)
            await self.inspect(operator.cluster)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        name = str(random.randrange(3))
        if random.random() < 0.2:
            await cluster.lock(f"lock/{name}").break_("chaos", timeout=0.5)
        elif random.random() < 0.15:
            await self._run_batch(cluster, random.random() < 0.5)
        else:
            await self._run_block(cluster, random.choice(KINDS), name, random.uniform(0, 2))

    async def _run_block(self, cluster: AsyncClient, kind: str, name: str, duration_s: float) -> None:
        name = f"{kind}/{name}"
        with tolerating_faults():
            async with await _block(cluster, kind, name) as hold:
                try:
                    await trio.sleep(duration_s)
                finally:
                    if not passes(hold):
                        await _write_anyway(cluster, f"late/{name}")
                        if kind == "lease":
                            async with trio.open_nursery() as nursery:
                                nursery.start_soon(self._serve_beside_lost_lease, cluster)

    async def _run_batch(self, cluster: AsyncClient, is_explicit: bool) -> None:
        """Work on two items at once, and lose the claim of the first."""
        queue = cluster.queue(name := self.scene.unique("batch"))
        await queue.put_many([b"", b""])
        await (resources := cluster.queue(f"{name}/resources")).put(b"")
        resource = await resources.claim(visibility=600)
        async with resource, queue.claim(visibility=600) as lost, queue.claim(visibility=600) as live:
            await cluster.kv.transaction(when=NEVER_TRUE, then=[Ack(live.token)])
            self.require(passes(live) or not passes(lost), f"an Ack that did not run has ended a claim of {name}")
            await queue.cancel(lost.id, interrupt=True)
            with suppress(errors.StaleClaim):
                await lost.extend(600)
            with suppress(errors.StaleClaim):
                late = Put(f"late/{name}", b"")
                await cluster.kv.transaction(when=NEVER_TRUE, then=[Ack(lost.token)], otherwise=[late])
            with suppress(errors.StaleClaim):
                await cluster.transaction(late, Ack(resource.token))
            try:
                await cluster.transaction(Put(name, b""), *([Ack(live.token)] if is_explicit else []))
            except errors.StaleClaim as error:
                is_wrong = is_explicit and error.is_local_refusal and passes(live)
                self.require(not is_wrong, f"a lost claim has refused the Ack of a live one in {name}")
        self.require(await queue.len() or await cluster.kv.get(name), f"{name} was acknowledged without its work")

    async def _serve_beside_lost_lease(self, cluster: AsyncClient) -> None:
        try:
            await cluster.kv.get("missing")
        except errors.TauraftError as error:
            self.require(not error.is_local_refusal, "a lost lease has refused a task that its block had started")

    async def inspect(self, cluster: AsyncClient) -> None:
        keys = (await cluster.kv.keys("late/")).items
        self.require(not keys, f"blocks that knew of their loss have written {keys}")

    async def judge(self, cluster: AsyncClient) -> None:
        await self.inspect(cluster)


async def _block(cluster: AsyncClient, kind: str, name: str) -> AbstractAsyncContextManager[Checkable]:
    match kind:
        case "lock":
            return cluster.lock(name, timeout=1)
        case "expiring lock":
            return cluster.lock(name, timeout=1, ttl=1, renew=False)
        case "permit":
            return cluster.semaphore(name, 2, timeout=1)
        case "write lock":
            return cluster.rwlock(name, timeout=1).write
        case "leadership":
            return cluster.election(name).leadership(timeout=1)
        case "lease":
            return await cluster.lease(1)
        case _:
            await cluster.queue(name).put(b"")
            return cluster.queue(name).claim(visibility=1)


async def _write_anyway(cluster: AsyncClient, prefix: str) -> None:
    """Try each way of writing. The shield makes the block go on after its loss, as a synchronous block does."""
    with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
        with tolerating_faults():
            cluster.submit_soon(Put(f"{prefix}/submit_soon", b""))
        with tolerating_faults():
            await cluster.kv.put(f"{prefix}/put", b"")
        with tolerating_faults():
            await cluster.transaction(Put(f"{prefix}/transaction", b""))
