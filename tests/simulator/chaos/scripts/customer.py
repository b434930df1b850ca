"""Makes the calls of a run with scripts, and checks that nothing ends before its time."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from random import Random
from typing import Final, NamedTuple

import trio

from tauraft.errors import WaitTimeout
from tauraft.server.state_machine import AT_ONCE
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.kv.messages import Keys, Put
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.chaos.scripts.plugin import Seats, View
from tests.simulator.chaos.scripts.real_time import Moment, RealTime

# The promises.
HOLD: Final = "a hold ended early"
LOCK_DELAY: Final = "a lock's delay ended early"
HOLD_OFF: Final = "a hold-off ended early"
DATE: Final = "a date came early"
DATA: Final = "data expired early"
TIME_STOOD: Final = "a clock did not count the time that has passed"

SESSION_TTL_S: Final = 2
HOLD_OFF_S: Final = 15
LIFETIMES_S: Final = (1, 30, 1_800, 5 * 3_600, 7 * 86_400)
BURST_AFTER_S: Final = 0.3
LEASE_S: Final = 0.4
ENDS_EARLY: Final = {"cluster": HOLD, "data": DATA, "wall": DATE}


class Promise(NamedTuple):
    """Something that must last for ``length_s`` on ``scale``, counted from ``sent``. On the wall clock, that is a date."""

    name: str
    scale: str
    sent: Moment
    length_s: float


class Customer:
    """The script's calls, and its records of what it was promised. A broken promise raises ``AssertionError``."""

    def __init__(self, world: World, time: RealTime, random: Random) -> None:
        self._world, self._time, self._random = world, time, random
        self.reached = Counter[str]()
        self._numbers = count()
        self._seats: dict[str, Promise] = {}
        self._keys: dict[str, Promise] = {}
        self._locks: dict[str, Promise] = {}

    @asynccontextmanager
    async def connect(self, *, closes: bool = True) -> AsyncIterator[SimulatedClient]:
        async with self._world.client(ttl_s=SESSION_TTL_S, has_choice=True) as client:
            await client.opened()
            yield client
            if closes:
                closed = trio.Event()
                client.connector.session.close(closed.set)
                await closed.wait()

    # Making promises.

    async def write(self, client: SimulatedClient) -> None:
        """Put a key, and take a seat on each clock."""
        name, ttl_s, sent = f"key {next(self._numbers)}", self._random.choice(LIFETIMES_S), self._time.now()
        await client.submit(Put(name, b"", ttl_s))
        self._keys[name] = Promise(DATA, "data", sent, ttl_s)
        for clock in ENDS_EARLY:
            has_timer = self._random.random() < (0.1 if clock == "cluster" else 0.8)
            await self._take(client, f"seat {next(self._numbers)}", clock, self._random.choice(LIFETIMES_S), has_timer)

    async def die_with_locks(self) -> None:
        """Acquire a lock with a delay and one without in another process, which is then killed."""
        began = self._time.now()
        async with self.connect(closes=False) as client:
            for promise, scale, delay_s in (HOLD, "running", 0), (LOCK_DELAY, "cluster", self._random.choice((5, 600))):
                if await self._try_lock(client, name := f"lock {next(self._numbers)}", delay_s):
                    self._locks[name] = Promise(promise, scale, began, SESSION_TTL_S + delay_s)

    def begin_anew(self) -> None:
        """Forget the promises of a lost cluster. Its clients may still rely on their locks, so expect a hold-off."""
        self._seats, self._keys = {}, {}
        self._locks = {"old lock": Promise(HOLD_OFF, "running", self._time.now(), HOLD_OFF_S)}

    async def meet_a_burst(self, client: SimulatedClient) -> None:
        """Take seats while many timers fire. One seat's own timer is the last of them, and the others have no timer."""
        clock, name = self._random.choice(("data", "wall")), f"seat {next(self._numbers)}"
        size = self._random.choice((6, 10)) * AT_ONCE
        await client.submit(Seats.offer(size, clock == "wall", BURST_AFTER_S))
        await self._take(client, name, clock, BURST_AFTER_S, has_timer=True)
        await trio.sleep(BURST_AFTER_S - 0.1)
        with trio.move_on_after(0.5):  # the wall clock may be standing still, after it was set back a little
            while not (expired := await client.submit(Seats.count_expired_offers())):
                await trio.sleep(0.002)
        self.reached["command answered in a burst"] += 0 < expired < size
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take, client, name, clock, LIFETIMES_S[1], True)
            lease = f"seat {next(self._numbers)}"
            await self._take(client, lease, "data", LEASE_S, has_timer=False)
        await trio.sleep(LEASE_S * 0.7)
        while not await self._take(client, lease, "data", 0, has_timer=False):
            await trio.sleep(0.002)

    # Checking them.

    async def look(self, client: SimulatedClient) -> View:
        """Try to get everything that was promised to somebody, and return the cluster's times."""
        view: View = await client.submit(Seats.look())
        keys = (await client.query(Keys("key", limit=1_000))).items
        for promises, found in ((self._seats, view.taken), (self._keys, keys)):
            for name in [name for name in promises if name not in found]:
                self._has_ended(name, promises.pop(name))
        for name in self._random.sample(list(self._seats), min(2, len(self._seats))):
            await self._take(client, name, self._seats[name].scale, 0, has_timer=False)
        for name in list(self._locks):
            if await self._try_lock(client, name, 0):
                self._has_ended(name, self._locks.pop(name))
        return view

    async def _take(self, client: SimulatedClient, name: str, clock: str, seconds: float, has_timer: bool) -> bool:
        sent = self._time.now()
        view: View | None = await client.submit(Seats.take(name, clock, seconds, has_timer))
        if view is None:
            return False
        if name in self._seats:
            self._has_ended(name, self._seats.pop(name))
        if seconds:
            self._seats[name] = Promise(ENDS_EARLY[clock], clock, sent, seconds + view.wall_s * (clock == "wall"))
        return True

    async def _try_lock(self, client: SimulatedClient, name: str, delay_s: float) -> bool:
        try:
            await client.submit(Acquire(name, lock_delay=delay_s), 0.05, waits=True)
        except WaitTimeout:
            return False
        return True

    def _has_ended(self, name: str, promise: Promise) -> None:
        if promise.scale == "wall":
            early_s = promise.length_s - self._time.latest_date_s(promise.sent)
        else:
            early_s = promise.length_s - self._time.most_counted_s(promise.scale, promise.sent)
        assert early_s <= 0, f"{promise.name}: {name}, by {early_s:.3f} s"
        self.reached[f'checked against "{promise.name}"'] += 1
