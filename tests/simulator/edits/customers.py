"""Plays the clients, remembers what they were told, and holds each member to that. It never looks inside a node."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import Final

import trio

from tauraft.errors import Compacted, PluginSuspended, Refused, TauraftError
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.counters.messages import Add, Count
from tauraft_primitives.kv.messages import Delete, Get, Items, Put
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.locks.messages import Acquire, Info, Release
from tests.simulator.edits.bookings import LAPSED, Book
from tests.simulator.helpers import ask_stale

SESSION_TTL_S: Final = 300.0  # longer than a case, so that every lock stays held
SERVE_TIMEOUT_S: Final = 12.0  # longer than members wait for a leader before they refuse to start


class Damaged(AssertionError):
    """A member has contradicted what a client was told."""


def expect(what: str, told: object, found: object) -> None:
    if found != told:
        raise Damaged(f"expected {told} for {what}, found {found}")


class Customers:
    """Each key is written once, so even a stale read must return the value and revision that were acknowledged."""

    def __init__(self, world: World, *, in_transactions: bool = False) -> None:
        self._world, self._in_transactions = world, in_transactions
        self._random, self._numbers = Random(world.random.getrandbits(64)), count()
        self._keys: dict[str, tuple[bytes, int]] = {}
        self._consumed: dict[str, tuple[bytes, int]] = {}
        self._counters = {"visits": 0, "seats": 0}
        self._holds: dict[str, tuple[SimulatedClient, int]] = {}
        self.failed_reads: list[TauraftError] = []
        self._newest = 0  # the greatest token or revision so far

    async def connect(self, node: SimulatedNode) -> SimulatedClient:
        """Return a client that uses only ``node``, and that runs until the simulation ends."""
        return await self._world.client(ttl_s=SESSION_TTL_S, host=node).__aenter__()

    async def work(self, nodes: Sequence[SimulatedNode], sessions: int) -> SimulatedClient:
        """Let each of several new sessions do everything once, in a random order. Return the last one's client."""
        actions = [self.book, self.put, self.visit, self.hold, self.pass_lock]
        for _ in range(sessions):
            client = await self.connect(self._random.choice(nodes))
            for action in self._random.sample(actions, len(actions)):
                await action(client)
                await trio.sleep(self._random.choice((0, 0, 0.05, 0.3)))
        return client

    async def book(self, client: SimulatedClient, seats: int | None = None) -> None:
        """Run the plugin's command, and read what it has written to other plugins."""
        name = f"booking-{next(self._numbers)}"
        book = Book(name, seats or self._random.choice((1, 2, 2)))
        with suppress(Refused, PluginSuspended):
            await client.submit(Transaction((), [book, Put(name, b"paid")]).command if self._in_transactions else book)
        self._keys = _by_key(await client.query(Items())) | self._keys
        self._counters["seats"] = await client.query(Count("seats"))

    async def consume(self, client: SimulatedClient, leave: int) -> None:
        """Delete all but the last ``leave`` of the keys that bookings have put, as a worker empties an outbox."""
        keys = sorted((key for key in self._keys if key.startswith("booking-")), key=lambda key: -self._keys[key][1])
        for key in keys[leave:]:
            await client.submit(Delete(key))
            self._consumed[key] = self._keys.pop(key)

    async def put(self, client: SimulatedClient) -> None:
        key, value = f"key-{next(self._numbers)}", self._random.randbytes(4)
        self._keys[key] = value, self._must_be_new(await client.submit(Put(key, value)))

    async def visit(self, client: SimulatedClient) -> None:
        self._counters["visits"] += 1
        expect("the counter", self._counters["visits"], await client.submit(Add("visits")))

    async def hold(self, client: SimulatedClient) -> None:
        name = f"lock-{next(self._numbers)}"
        self._holds[name] = client, await self._acquire(client, name)

    async def pass_lock(self, client: SimulatedClient) -> None:
        await client.submit(Release("passed", await self._acquire(client, "passed")))

    async def check(self, node: SimulatedNode) -> bool:
        """Return whether ``node`` serves. Raises ``Damaged`` if it serves anything wrong, even for a moment."""
        client = await self.connect(node)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._read_stale, node)
            keys = None
            with trio.move_on_after(SERVE_TIMEOUT_S):
                while keys is None:
                    try:
                        keys = _by_key(await client.query(Items()))
                    except TauraftError as error:
                        self.failed_reads.append(error)
                        await trio.sleep(0.5)
            tasks.cancel_scope.cancel()
        if keys is not None:
            self._compare(dict.fromkeys(self._keys) | keys)
            for key, (value, revision) in self._consumed.items():
                expect(key, None, keys.get(key))
                with suppress(Compacted):
                    expect(f"the past of {key}", value, (await client.query(Get(key, at_revision=revision))).value)
            for name, value in self._counters.items():
                expect(f"the counter {name}", value, await client.query(Count(name)))
            for name, (_, token) in self._holds.items():
                expect(f"the token of {name}", token, (await client.query(Info(name))).token)
        client.kill()
        return keys is not None

    async def carry_on(self, nodes: Sequence[SimulatedNode]) -> None:
        """Check that each member grants new tokens, and that the earlier sessions can still release their locks."""
        for node in nodes:
            client = await self.connect(node)
            for action in self.pass_lock, self.put, self.visit:
                await action(client)
        for name, (holder, token) in self._holds.items():
            await holder.submit(Release(name, token))
            self._holds[name] = client, await self._acquire(client, name)

    async def _read_stale(self, node: SimulatedNode) -> None:
        async with self._world.client(ttl_s=SESSION_TTL_S, host=node) as client:
            for attempt in count():
                with suppress(TauraftError):
                    self._compare(_by_key(await ask_stale(client, Items())))
                await trio.sleep(0.01 * 2**attempt)

    def _compare(self, keys: dict) -> None:
        for key, found in keys.items():
            if key in self._keys or not key.startswith(LAPSED):  # a timer may have fired since the last read
                expect(key, self._keys.get(key, self._consumed.get(key)), found)

    async def _acquire(self, client: SimulatedClient, name: str) -> int:
        return self._must_be_new((await client.submit(Acquire(name), waits=True)).token)

    def _must_be_new(self, number: int) -> int:
        if number <= self._newest:
            raise Damaged(f"expected a token or revision above {self._newest}, found {number}")
        self._newest = number
        return number


def _by_key(page) -> dict[str, tuple[bytes, int]]:
    return {entry.key: (entry.value, entry.revision) for entry in page.items}
