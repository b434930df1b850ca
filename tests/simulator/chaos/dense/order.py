"""The dense run of background commands, which must take effect before anything that their cluster object begins later.

Each step uses a name of its own, so only its own commands affect what it sees. A command may be dropped together with
its session, so a step that spans two sessions proves nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations
from random import Random
from typing import Final

import trio

from tauraft.commands import CheckHold, Put
from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.kv.transaction import Transaction
from tests.simulator.chaos.dense.scene import Subject

KINDS: Final = ("lock", "permit", "write", "read", "background write", "repeated write", "write under lock")


class Order(Subject):
    favourite_faults = ("bad_network", "flap", "elect_again_and_again")
    spared_faults = ("squeeze_quota",)  # the cluster would refuse background writes
    think_s = 0.5

    async def script(self) -> None:
        """Lose each kind of background command on its way from a follower to the leader."""
        world = self.scene.world
        leader = await world.wait_for_leader()
        follower = next(node for node in world.nodes if node is not leader)
        async with self.scene.actor(host=follower) as program:
            for kind in KINDS:
                await self._try_to_overtake(program.cluster, kind, 0.1, self._lose_messages)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        before_sending = self._lose_messages if random.random() < 0.1 else lambda: None
        await self._try_to_overtake(cluster, random.choice(KINDS), random.choice((0, 0.005, 0.1)), before_sending)

    def _lose_messages(self) -> None:
        """Drop everything that the members send to each other in the next 50 ms."""
        world = self.scene.world
        links = [world.network.link(one.peer_id, other.peer_id) for one, other in permutations(world.nodes, 2)]

        async def end_soon() -> None:
            await trio.sleep(0.05)
            for link in links:
                link.loss = 0

        for link in links:
            link.loss = 1
        world.nursery.start_soon(end_soon)

    async def _try_to_overtake(
        self, cluster: AsyncClient, kind: str, pause_s: float, before_sending: Callable[[], None]
    ) -> None:
        name, session = self.scene.unique(kind), cluster.session.id
        if kind in ("lock", "permit"):
            handle = cluster.lock(name) if kind == "lock" else cluster.semaphore(name, 1)
            async with handle:
                before_sending()
            await trio.sleep(pause_s)
            hold = await handle.try_acquire()
            is_ordered, otherwise = hold is not None, f"try_acquire() overtook the release of {name}"
            if hold is not None:
                await hold.release()
        else:
            expected = await _write(cluster, kind, name, pause_s, before_sending)
            entry = await cluster.kv.get(name)
            found = None if entry is None else entry.value
            is_ordered, otherwise = found == expected, f"a submit_soon was overtaken: {name} is {found!r}"
        self.require(is_ordered or not session or cluster.session.id != session, otherwise)


async def _write(
    cluster: AsyncClient, kind: str, key: str, pause_s: float, before_sending: Callable[[], None]
) -> bytes:
    """Write ``key`` in the background, send what might overtake that write, and return the value that must result."""
    if kind == "write under lock":
        async with cluster.lock(key) as hold:
            before_sending()
            cluster.submit_soon(Transaction((), [CheckHold(hold.token), Put(key, b"first")]).command)
            await trio.sleep(pause_s)
        return b"first"
    before_sending()
    cluster.submit_soon(Put(key, b"first"))
    await trio.sleep(pause_s)
    if kind == "read":
        return b"first"
    if kind == "repeated write":
        cluster.submit_soon(Put(key, b"first"))
    if kind == "write":
        await cluster.kv.put(key, b"second")
    else:
        cluster.submit_soon(Put(key, b"second"))
    return b"second"
