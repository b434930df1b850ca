"""The dense run of the storage for ``limits``. A query refuses no hit for which the window has room (SAFETY 52).

Each caller has a key of its own, so it knows all hits of its window. After a refusal it asks when the window has room
again, as a server does for ``Retry-After``. From then on only a command may refuse it, because a fault can make the
cluster's clock lose time, but a query cannot tell that from its own lag.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from operator import methodcaller
from random import Random
from typing import Any, Final, cast

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import CLOCK_RATES
from tauraft_integrations.clusters import AnyCluster
from tauraft_integrations.limits import TauraftStorage
from tauraft_integrations.windows import Forget, Hit, Kind, Look, Seen
from tests.simulator.chaos.dense.scene import Scene, Subject

KINDS: Final[tuple[Kind, ...]] = ("moving", "sliding")
LIMIT: Final = 2
WITHIN_LAG_S: Final = 0.06  # a query may use the time of an entry that is this old


class RateWindows(Subject):
    async def script(self) -> None:
        for kind in KINDS:
            await self._return_just_after_an_entry(kind)
            await self._clear_ahead_of_a_follower(kind)
        await self._shorten()

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        caller = _Caller(self.scene, cluster, random.choice(KINDS), random.choice((0.5, 1, 2)))
        for _ in range(10):
            if await caller.hit():
                await trio.sleep(random.uniform(0, 0.2))
            elif random.random() < 0.1:
                await caller.clear(cluster)
            elif random.random() < 0.5:
                await trio.sleep_until(await caller.ask_for_room())

    async def _return_just_after_an_entry(self, kind: Kind) -> None:
        async with self.scene.actor() as actor:
            caller = _Caller(self.scene, actor.cluster, kind, 1)
            await caller.fill()
            room_s = await caller.ask_for_room()
            await trio.sleep_until(room_s - WITHIN_LAG_S)
            await actor.cluster.kv.put("recent", b"")
            await trio.sleep_until(room_s)
            self.require(await caller.hit(), f"a {kind} window refused a caller that had waited for room")

    async def _clear_ahead_of_a_follower(self, kind: Kind) -> None:
        world = self.scene.world
        leader = await world.wait_for_leader()
        follower = next(node for node in world.nodes if node is not leader)
        async with self.scene.actor(host=follower) as actor, self.scene.actor(host=leader) as other:
            caller = _Caller(self.scene, actor.cluster, kind, 60)
            await caller.fill()
            world.network.set_faults(leader.peer_id, follower.peer_id, delay_s=(0.2, 0.2))
            await caller.clear(other.cluster)
            await caller.hit()
            world.calm_links()

    async def _shorten(self) -> None:
        async with self.scene.actor() as actor:
            caller = _Caller(self.scene, actor.cluster, "moving", 60)
            await caller.fill()
            caller.seconds = 2
            self.require(not await caller.hit(), "a shortened window forgot its recent hits")
            await trio.sleep(2.1)
            self.require(await caller.hit(), "a shortened window refused a hit by its earlier length")


class _Caller:
    """Hits a new key through the product's storage, and judges each refusal. It must not be used after an error."""

    def __init__(self, scene: Scene, cluster: AsyncClient, kind: Kind, seconds: float) -> None:
        self.seconds = seconds
        self._cluster, self._kind, self._key, self._require = cluster, kind, scene.unique("caller"), scene.require
        self._replay = _Replay(cluster)
        self._storage = TauraftStorage(cluster=cast(AnyCluster, self._replay))
        self._counted = 0
        self._room_s = math.inf  # from this time on, no query may refuse a hit
        self._was_refused_by_query = False

    async def hit(self) -> bool:
        method = "acquire_entry" if self._kind == "moving" else "acquire_sliding_window_entry"
        acquire = partial(methodcaller(method, self._key, LIMIT, self.seconds), self._storage)
        late_s = trio.current_time() - self._room_s
        is_counted: bool = await self._replay.run(acquire)
        self._require(is_counted or self._counted >= LIMIT, f"{self._key} was refused after only {self._counted} hits")
        self._counted += is_counted
        self._was_refused_by_query = not self._replay.has_submitted
        if self._was_refused_by_query:
            self._require(late_s < 0, f"a query refused {self._key}, whose window has had room for {late_s:.3f} s")
        else:
            self._room_s = math.inf
        return is_counted

    async def fill(self) -> None:
        """Hit the window of a healthy cluster until a query refuses the hit."""
        for _ in range(LIMIT):
            await self.hit()
            await trio.sleep(0.15)  # the first hit then expires before the window's timer writes an entry
        for _ in range(2):
            self._require(not await self.hit(), f"a full {self._kind} window counted a hit")
        self._require(self._was_refused_by_query, f"a repeated hit on a full {self._kind} window wrote to the log")

    async def clear(self, cluster: AsyncClient) -> None:
        await cluster.submit(Forget(self._key))
        self._counted = 0

    async def ask_for_room(self) -> float:
        """Return a time at which the window has room, unless the cluster's clock loses time."""
        seen = await self._cluster.query(Look(self._key, self._kind))
        self._room_s = min(self._room_s, trio.current_time() + self._full_for_s(seen) / min(CLOCK_RATES) + 1e-6)
        return self._room_s

    def _full_for_s(self, seen: Seen) -> float:
        if seen.count >= LIMIT:
            return seen.ends_in
        return max(0, seen.ends_in - (LIMIT - seen.count) * self.seconds / seen.before) if seen.before else 0


class _Unanswered(BaseException):
    def __init__(self, call: Callable[[], Awaitable[object]]) -> None:
        self.call = call


class _Replay:
    """Lets sync code use an async cluster object without a thread, which would make a seed's run unrepeatable.

    A request that has no answer yet interrupts the code. ``run`` awaits the answer, and calls the code again with all
    results so far. The code must therefore change nothing before its last request.
    """

    def __init__(self, cluster: AsyncClient) -> None:
        self._cluster = cluster
        self._results: list[object] = []
        self._used = 0
        self.has_submitted = False

    async def run[T](self, code: Callable[[], T]) -> T:
        self._results, self.has_submitted = [], False
        while True:
            self._used = 0
            try:
                return code()
            except _Unanswered as unanswered:
                call = unanswered.call
            self._results.append(await call())

    def now(self) -> object:
        if self._used == len(self._results):
            self._results.append(self._cluster.now())
        return self._next_result()

    def query(self, look: Look, **options: Any) -> object:
        return self._answer(partial(self._cluster.query, look, **options))

    def submit(self, hit: Hit) -> object:
        self.has_submitted = True
        return self._answer(partial(self._cluster.submit, hit))

    def _answer(self, call: Callable[[], Awaitable[object]]) -> object:
        if self._used == len(self._results):
            raise _Unanswered(call)
        return self._next_result()

    def _next_result(self) -> object:
        self._used += 1
        return self._results[self._used - 1]
