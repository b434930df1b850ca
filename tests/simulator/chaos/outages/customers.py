"""Plays the programs of a run with outages, and judges each answer by their records and the real time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from itertools import count, cycle
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias

import trio

from tauraft.errors import TauraftError, WaitTimeout
from tauraft.limits import SECOND_NS
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.kv.messages import GetMany, Items, Keys, Put
from tauraft_primitives.locks.messages import Acquire, ListLocks
from tauraft_primitives.queues.messages import Enqueue, TakeItems
from tests.simulator.chaos.outages.plugins import Bookings, Payments, View
from tests.simulator.chaos.outages.timeline import Moment, Timeline

Call: TypeAlias = Callable[[SimulatedClient, Random], Awaitable[None]]

# The promises.
WALL_HELD_BACK: Final = "a command saw a held-back wall time"
DATA_HELD_BACK: Final = "a command saw a held-back data time"
AHEAD: Final = "a command saw a time in the future"
OVERDUE: Final = "something was read after its deadline"
EXPIRED_EARLY: Final = "data expired early"
WRONG_TIME_LEFT: Final = "a key's remaining time was wrong"
ENDED_EARLY: Final = "a hold ended early"
MISSED_ITEM: Final = "a claim timed out although an item was ready"

SESSION_TTL_S: Final = 600  # longer than the simulated time of a run
TIMEOUT_S: Final = 100  # a program may sleep through two of the shortest outages, and keep its session
LIFETIMES_S: Final = (1, 2, 5, 60, 1_800, 3 * 3_600, 24 * 3_600, 100 * 3_600)
DELAY_S: Final = 20  # no longer than the shortest outage
CLAIM_TIMEOUT_S: Final = 0.2  # enough for the entries ahead of a claim, but not for all overdue timers
HOLDS_S: Final = (2, 5, 20, 300)


class Record(NamedTuple):
    """Something with a deadline, which a command has created between ``sent`` and ``answered``."""

    clock: str
    lifetime_s: float
    sent: Moment
    answered: Moment
    size: int = 1
    wall_deadline_s: float = 0


class Customers:
    """The programs' calls and records. ``broken`` has the first breach of each promise."""

    def __init__(self, world: World, timeline: Timeline) -> None:
        self._world, self._timeline = world, timeline
        self.broken: dict[str, str] = {}
        self.reached = Counter[str]()
        self.reads: list[Call] = [self.read_bookings, self.read_view, self.read_keys, self.read_locks]
        self.writes: list[Call] = [self.look, self.look, self.pay, self.book, self.put_key, self.lock]
        self.calls = self.reads + self.writes  # what the programs choose from at present
        self.is_idle = False
        self.clients: list[SimulatedClient] = []
        self._numbers = count()
        self._key_reads = cycle((self.read_names, self.read_entries, self.read_values))
        self._bookings: dict[str, Record] = {}
        self._keys: dict[str, Record] = {}
        self._locks: dict[str, Record] = {}
        self._stamps: list[
            tuple[Moment, Moment, float]
        ] = []  # when each command was sent and answered, and its data time

    async def employ(self, random: Random) -> None:
        """Run a program, and replace it whenever it loses its session."""
        while True:
            async with self._world.client(ttl_s=SESSION_TTL_S) as client:
                self._timeline.program_clocks.append(client.clock)
                await client.opened()
                self.clients.append(client)
                while not client.is_lost:
                    if not self.is_idle:
                        await self.attempt(random.choice(self.calls), client, random)
                    await trio.sleep(random.uniform(0, random.choice((0.05, 1.5))))
                self.clients.remove(client)

    async def attempt(self, call: Call, client: SimulatedClient, random: Random) -> None:
        """Make a call. It may fail only because the program has lost its session."""
        try:
            await call(client, random)
        except TauraftError:
            if not client.is_past_deadline:
                raise

    # Commands.

    async def book(self, client: SimulatedClient, random: Random, clock: str = "", size: int = 1) -> None:
        name, clock = f"booking-{next(self._numbers)}", clock or random.choice(("wall", "data", "cluster"))
        links = 1 if clock == "cluster" else random.choice((1, 1, 3))
        link_s = random.choice(HOLDS_S if clock == "cluster" else LIFETIMES_S if size == 1 else LIFETIMES_S[3:5])
        view, sent, answered = await self._submit(client, Bookings.book(name, clock, size, links, link_s))
        self._judge(self._bookings, view.seats, sent, answered, view)
        lifetime_s = links * link_s
        self._bookings[name] = Record(clock, lifetime_s, sent, answered, size, view.wall_ns / SECOND_NS + lifetime_s)

    async def look(self, client: SimulatedClient, random: Random) -> None:
        view, sent, answered = await self._submit(client, Bookings.look())
        self._judge(self._bookings, view.seats, sent, answered, view)

    async def pay(self, client: SimulatedClient, random: Random) -> None:
        await self._submit(client, Payments.pay())

    async def put_key(self, client: SimulatedClient, random: Random) -> None:
        name, ttl_s, sent = f"key-{next(self._numbers)}", random.choice(LIFETIMES_S), self._timeline.now()
        await client.submit(Put(name, b"", ttl_s), TIMEOUT_S)
        self._keys[name] = Record("data", ttl_s, sent, self._timeline.now())

    async def lock(self, client: SimulatedClient, random: Random) -> None:
        name, ttl_s, sent = f"lock-{next(self._numbers)}", random.choice(HOLDS_S), self._timeline.now()
        await client.submit(Acquire(name, ttl_s), TIMEOUT_S, waits=True)
        self._locks[name] = Record("cluster", ttl_s, sent, self._timeline.now())

    async def stock(self, client: SimulatedClient) -> None:
        """Put one ready item, and so many delayed ones that their timers need many entries after an outage."""
        await client.submit(Enqueue("stock", b""), TIMEOUT_S)
        for _ in range(3):
            await client.submit(Enqueue("stock", b"", delay=DELAY_S, more=(b"",) * 999), TIMEOUT_S)

    async def claim(self, client: SimulatedClient) -> None:
        """Claim an item with a short timeout, which suffices because one is ready."""
        try:
            await client.submit(TakeItems("stock", 30, wait=True), CLAIM_TIMEOUT_S, waits=True)
        except WaitTimeout:
            self.broken.setdefault(MISSED_ITEM, f"at {trio.current_time():.3f} s")

    async def _submit(self, client: SimulatedClient, command: Any) -> tuple[View, Moment, Moment]:
        """Submit a command that returns a view, and judge the times in it."""
        timeline, sent = self._timeline, self._timeline.now()
        view: View = await client.submit(command, TIMEOUT_S)
        answered, wall_s, data_s = timeline.now(), view.wall_ns / SECOND_NS, view.data_ns / SECOND_NS
        low_s, high_s = timeline.wall_bounds_s(sent, answered)
        self._require(WALL_HELD_BACK, low_s - wall_s, f"the wall time of {command}")
        self._require(AHEAD, wall_s - high_s, f"the wall time of {command}")
        for earlier_sent, earlier_answered, earlier_s in self._stamps:
            if earlier_answered.simulated_s < sent.simulated_s:
                counted_s, what = data_s - earlier_s, f"the data time since {earlier_sent.simulated_s:.3f} s"
                self._require(DATA_HELD_BACK, timeline.least_data_s(earlier_answered, sent) - counted_s, what)
                self._require(AHEAD, counted_s - timeline.most_data_s(earlier_sent, answered), what)
        self._stamps.append((sent, answered, data_s))
        self.reached["command judged"] += 1
        return view, sent, answered

    # Queries.

    async def read_bookings(self, client: SimulatedClient, random: Random) -> None:
        sent = self._timeline.now()
        self._judge(self._bookings, await client.query(Bookings.booked(), TIMEOUT_S), sent, self._timeline.now())

    async def read_view(self, client: SimulatedClient, random: Random) -> None:
        sent = self._timeline.now()
        view = await client.query(Bookings.view(), TIMEOUT_S)
        self._judge(self._bookings, view.seats, sent, self._timeline.now(), view)

    async def read_keys(self, client: SimulatedClient, random: Random) -> None:
        await next(self._key_reads)(client, random)

    async def read_names(self, client: SimulatedClient, random: Random) -> None:
        sent = self._timeline.now()
        page = await client.query(Keys("key-", limit=1_000), TIMEOUT_S)
        self._judge(self._keys, dict.fromkeys(page.items, 1), sent, self._timeline.now())

    async def read_values(self, client: SimulatedClient, random: Random) -> None:
        sent, records = self._timeline.now(), dict(self._keys)
        values = await client.query(GetMany(tuple(records)), TIMEOUT_S)
        found = {name: 1 for name, value in zip(records, values, strict=True) if value is not None}
        self._judge(records, found, sent, self._timeline.now())

    async def read_entries(self, client: SimulatedClient, random: Random) -> None:
        timeline, sent, records = self._timeline, self._timeline.now(), dict(self._keys)
        page = await client.query(Items("key-", limit=1_000), TIMEOUT_S)
        answered = timeline.now()
        self._judge(records, {entry.key: 1 for entry in page}, sent, answered)
        for entry in page:
            if (record := records.get(entry.key)) is not None:
                assert entry.expires_in is not None
                age_s, what = record.lifetime_s - entry.expires_in, f"the age of {entry.key}"
                self._require(WRONG_TIME_LEFT, timeline.least_data_s(record.answered, sent) - age_s, what)
                self._require(WRONG_TIME_LEFT, age_s - timeline.most_data_s(record.sent, answered), what)

    async def read_locks(self, client: SimulatedClient, random: Random) -> None:
        sent = self._timeline.now()
        held = await client.query(ListLocks(limit=1_000), TIMEOUT_S)
        self._judge(self._locks, {info.name: 1 for info in held}, sent, self._timeline.now())

    # The verdicts.

    def _judge(
        self,
        records: Mapping[str, Record],
        found: Mapping[str, int],
        sent: Moment,
        answered: Moment,
        view: View | None = None,
    ) -> None:
        """Compare the sizes that a call has ``found`` with the records of everything that was created before it."""
        timeline = self._timeline
        self.reached["read judged"] += 1
        for name, record in records.items():
            if record.answered.simulated_s >= sent.simulated_s:
                continue
            size, what = found.get(name, 0), f"{name} with {record.lifetime_s} s on the {record.clock} clock"
            if size and record.clock == "data":
                self._require(OVERDUE, timeline.least_data_s(record.answered, sent) - record.lifetime_s, what)
            elif size and record.clock == "wall" and view is not None:
                self._require(OVERDUE, view.wall_ns / SECOND_NS - record.wall_deadline_s - 1e-5, what)
            if size < record.size and record.clock == "data":
                self._require(EXPIRED_EARLY, record.lifetime_s - timeline.most_data_s(record.sent, answered), what)
            elif size < record.size and record.clock == "wall":
                self._require(EXPIRED_EARLY, record.wall_deadline_s - timeline.highest_wall_s, what)
            elif size < record.size:
                self._require(ENDED_EARLY, record.lifetime_s - timeline.most_held_s(record.sent, answered), what)
            if sent.skips > record.answered.skips:
                self.reached[f"{'kept' if size else 'gone'} after an outage, on the {record.clock} clock"] += 1

    def _require(self, promise: str, excess_s: float, what: str) -> None:
        if excess_s > 0:
            self.broken.setdefault(promise, f"at {trio.current_time():.3f} s, {what}, by {excess_s:.3f} s")
