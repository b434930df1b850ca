"""The dense run of keys and watches.

Each program keeps a copy of the keys from the events of one watch. An event names the entry that it replaces, so a lost,
repeated or reordered event contradicts the copy. In the end, every copy must equal the cluster's keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft import events
from tauraft.commands import Increment, Put
from tauraft.errors import CompareFailed
from tauraft.facade.cluster import AsyncClient
from tauraft.handle import AsyncWatch
from tauraft_primitives.kv.handle import AsyncKV, Batch
from tauraft_primitives.kv.messages import Entry
from tests.simulator.chaos.dense.scene import Scene, Subject

PREFIX: Final = "watched/"
PAIR: Final = ("watched/pair/a", "watched/pair/b")  # these keys are only ever written together
TTL_S: Final = 1.0
COUNTER: Final = "counter"
COUNTER_TTL_S: Final = 1e6  # longer than any run


class Watches(Subject):
    handles = (AsyncKV, Batch, AsyncWatch)
    think_s = 0.4

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._copies: dict[AsyncClient, dict[str, int]] = {}
        self._totals: set[int] = set()

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        kv, key, value = cluster.kv, f"{PREFIX}{random.randrange(4)}", self.scene.unique("value")
        match random.choice(("put", "expiring", "cas", "delete", "batch", "transaction", "increment", "list")):
            case "put":
                revision = await kv.put(key, value)
                entry = await kv.get(key, consistency="stale")
                self.require(entry is None or entry.revision >= revision, "a stale read missed its client's write")
            case "expiring":
                await kv.put(self.scene.unique(f"{PREFIX}expiring"), str(trio.current_time()), ttl=TTL_S)
            case "cas":
                await kv.cas(key, None, value)
            case "delete":
                await kv.delete(key)
            case "batch":
                async with kv.batch() as batch:
                    batch.delete(key)
                    for one in PAIR:
                        batch.put(one, value)
            case "transaction":
                await kv.transaction(then=[Put(one, value.encode()) for one in PAIR])
            case "increment":
                await self._increment(cluster)
            case _:
                first = await kv.items(f"{PREFIX}pair/", limit=1)
                if first.items:
                    await trio.sleep(0.2)
                    second = await kv.items(f"{PREFIX}pair/", cursor=first.cursor)
                    values = [entry.value for entry in (*first.items, *second.items)]
                    self.require(values == values[:1] * 2, f"the pages of one listing have the pair {values}")
                    sizes = [size.size_bytes for size in await kv.sizes(f"{PREFIX}pair/")]
                    self.require(sizes == sizes[:1] * 2, f"the pair of keys has the sizes {sizes}")
                    found = await kv.get_many(PAIR)
                    self.require(found[PAIR[0]] == found[PAIR[1]], f"one read of the pair has the values {found}")

    async def _increment(self, cluster: AsyncClient) -> None:
        least = max(self._totals, default=0)
        total = await cluster.submit(Increment(COUNTER))
        if total is None:
            self.require(not least, "the counter was lost")
            with suppress(CompareFailed):
                await cluster.kv.put(COUNTER, "0", ttl=COUNTER_TTL_S, if_absent=True)
            return
        self.require(total > least and total not in self._totals, f"an increment after {least} returned {total}")
        self._totals.add(total)
        entry = await cluster.kv.get(COUNTER)
        self.require(entry is not None and entry.expires_in is not None, "an increment removed the counter's expiry")

    async def inspect(self, cluster: AsyncClient) -> None:
        page = await cluster.kv.items(PREFIX)
        self._copies[cluster], revision = _revisions(page.items), page.revision
        try:
            async with cluster.kv.watch(prefix=PREFIX, since_revision=revision) as watch:
                async for event in watch:
                    self.require(event.revision >= revision, f"{event} arrived after the revision {revision}")
                    revision = event.revision
                    self._apply(event, self._copies[cluster])
        finally:
            del self._copies[cluster]

    def _apply(self, event: events.Event, copy: dict[str, int]) -> None:
        if isinstance(event, events.Resync):
            copy.clear()
            copy.update(_revisions(event.entries))
            return
        known, previous = copy.pop(event.key, None), event.previous and event.previous.revision
        self.require(known == previous, f"a watcher has the revision {known} of a key, but got {event}")
        if isinstance(event, events.Put):
            copy[event.key] = event.entry.revision
        elif isinstance(event, events.Expire):
            age_s = trio.current_time() - float(event.previous.value)
            self.require(age_s > 0.98 * TTL_S, f"{event.key} expired after only {age_s:.3f} s")

    async def judge(self, cluster: AsyncClient) -> None:
        async def differing() -> object:
            actual = _revisions((await cluster.kv.items(PREFIX)).items)
            return [copy for copy in self._copies.values() if copy != actual]

        await self.scene.require_none_left(lambda: cluster.kv.count(f"{PREFIX}expiring"), "keys have not expired")
        await self.scene.require_none_left(differing, "watchers have missed events")
        self.require((await cluster.kv.keys(f"{PREFIX}pair/")).items == PAIR, "the pair of keys is lost")


def _revisions(entries: Iterable[Entry]) -> dict[str, int]:
    return {entry.key: entry.revision for entry in entries}
