"""Calls the shop with the classes of any release, and checks that no fact changes once a caller has seen it.

A call may fail at any time during a deployment, for example because the member's code cannot read a row. It must never
give a wrong answer. ``judge`` runs when all members have the last release, and then everything must be readable.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import field
from itertools import count
from random import Random
from typing import Any, Final

import trio

from tauraft.errors import TauraftError
from tauraft.facade.cluster import AsyncClient
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft.records import dataclass
from tauraft.server.state_machine.effects.row_patches import LARGE_BYTES
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.editing.releases import SALES, Release
from tests.simulator.chaos.workload import Workload

TIMEOUT_S: Final = 2.0
TIMERS_S: Final = 6.0  # all timers of an order are due within this time


class Changed(AssertionError):
    """The shop has lost or changed something that it had acknowledged."""


@dataclass(slots=True)
class _Order:
    """The facts of an order that callers have seen, each with the time at which it was first seen."""

    facts: dict[str, tuple[int, float]] = field(default_factory=dict)
    touches: dict[int, float] = field(default_factory=dict)  # when each count was acknowledged
    attempts: int = 0  # the touches that may have taken effect


class Customers:
    """The callers of the shop. ``modules`` has the module of each of the ``releases``."""

    def __init__(self, workload: Workload, releases: Sequence[Release], modules: Sequence[Any]) -> None:
        self.newest = 0  # the last release that callers may use
        self.reached = Counter[str]()
        self._workload, self._releases, self._modules = workload, releases, modules
        self._orders: dict[str, _Order] = {}
        self._refused: set[str] = set()  # the orders that are said to have had no effect
        self._names = (f"order {number}" for number in count())

    async def shop(self, client: SimulatedClient, random: Random) -> None:
        """Make bursts of random calls. A client often dies in the middle of one, and leaves its session to expire."""
        steps = (
            self._order, self._order, self._touch, self._touch, self._read, self._read, self._call_method, self._look_up,
            self._await_parcel, self._put,
        )  # fmt: skip
        with trio.move_on_after(random.uniform(2, 20)):
            while not self._workload.is_over and not client.is_lost:
                async with trio.open_nursery() as burst:
                    for _ in range(random.choice((1, 2, 6))):
                        step = random.choice(steps) if self._orders else self._order
                        burst.start_soon(self._try, step, client, Random(random.getrandbits(64)))
                        await trio.sleep(random.uniform(0, 0.03))
                await trio.sleep(random.uniform(0, self._workload.think_s))

    async def order_through_a_gateway(self, gateway: AsyncClient, random: Random) -> None:
        """Send each order twice with one request id. Both attempts must get the same answer."""
        caller = Delegate(gateway, "web", Rank.CLIENT)
        while not self._workload.is_over:
            name = next(self._names)
            command = self._choose(random)[1].Shop.order(name, b"")
            for _ in range(2):
                with suppress(TauraftError), trio.move_on_after(TIMEOUT_S):
                    self._note(name, await caller.submit(command, request_id=name))
            await trio.sleep(random.uniform(0, 4 * self._workload.think_s))

    def forget_since(self, time_s: float) -> None:
        """Forget what callers have seen since a backup began, because the cluster is restored from that backup."""
        for name, order in list(self._orders.items()):
            order.facts = {fact: seen for fact, seen in order.facts.items() if seen[1] < time_s}
            order.touches = {touches: seen_s for touches, seen_s in order.touches.items() if seen_s < time_s}
            if not order.facts:
                del self._orders[name]

    async def judge(self, client: SimulatedClient) -> None:
        """Check all orders, timers and indexes at the client's member, which must answer every call."""
        release, code = self._releases[-1], self._modules[-1]
        found, now_s = await client.query(code.Shop.everything()), trio.current_time()
        for name, order in self._orders.items():
            self._check_read(name, found.get(name, {}), now_s)
            if erased := order.facts.keys() - found[name].keys():
                raise Changed(f"{name} has lost {sorted(erased)}")
        if stored := self._refused & found.keys():
            raise Changed(f"{sorted(stored)} were refused without effect, but exist")
        for name, facts in found.items():
            for method in ("ship", *release.methods):
                if (calls := facts.get(f"calls of {method}", 0)) != facts.get(f"timer of {method}", 0):
                    raise Changed(f"the timer of {name} that calls {method} has fired {calls} times")
        sales, prices = await client.submit(Add(SALES, 0)), sum(facts["price"] for facts in found.values())
        if sales != prices:
            raise Changed(f"the counter has sales of {sales}, but the prices add up to {prices}")
        for index, groups in release.indexes.items():
            for group in range(groups):
                self._check_lookup(index, group, await client.query(code.Shop.look_up(index, group, True)), now_s)
        assert await client.query(code.Shop.waiting()) == 0, "the shop still has the tickets of callers that have left"

    async def write_once_more(self, client: SimulatedClient) -> None:
        """Make each kind of change with the last release. None of them may fail."""
        for step in self._order, self._touch, self._call_method:
            await step(client, Random(0), self._releases[-1], self._modules[-1])

    def _choose(self, random: Random) -> tuple[Release, Any]:
        number = random.choice((self.newest, self.newest, max(0, self.newest - 1), random.randint(0, self.newest)))
        return self._releases[number], self._modules[number]

    def _recent(self, random: Random) -> str:
        return random.choice(list(self._orders)[-random.choice((3, 10, 1_000)) :])

    async def _try(self, step: Callable[..., Awaitable[None]], client: SimulatedClient, random: Random) -> None:
        try:
            await step(client, random, *self._choose(random))
        except TauraftError as error:
            if error.code in (
                "command-failed",
                "plugin-suspended",
            ):  # the shop crashes only if data is missing or repeated
                raise
            self.reached[f"call failed with {error.code}"] += 1
        else:
            self._workload.acknowledged += 1

    async def _order(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        name, text = next(self._names), random.randbytes(random.choice((0, 0, 0, LARGE_BYTES)))
        arguments = {parameter: random.randrange(1, 1_000) for parameter in release.parameters if random.random() < 0.4}
        try:
            facts = await client.submit(code.Shop.order(name, text, **arguments), TIMEOUT_S)
        except TauraftError as error:
            if error.outcome == "not-applied":
                self._refused.add(name)
            raise
        if not arguments.items() <= facts.items():
            raise Changed(f"{name} was sent with {arguments}, but has stored {facts}")
        self._note(name, facts)

    async def _touch(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        """Let the leader rewrite a row, of which its code may not know all fields."""
        name = self._recent(random)
        order = self._orders[name]
        order.attempts += 1
        row = await client.submit(code.Shop.touch(name), TIMEOUT_S)
        if row.touches in order.touches:
            raise Changed(f"two touches of {name} have both counted to {row.touches}")
        order.touches[row.touches] = trio.current_time()
        self._note(name, {fact: getattr(row, fact) for fact in ("price", "code", *release.fields)})

    async def _read(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        name, began_s = self._recent(random), trio.current_time()
        self._check_read(name, await client.query(code.Shop.facts(name), TIMEOUT_S), began_s)

    async def _call_method(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        if release.methods:
            name, method = self._recent(random), random.choice(release.methods)
            self._note(name, {method: await client.submit(getattr(code.Shop, method)(name, False), TIMEOUT_S)})

    async def _look_up(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        index, group, began_s = random.choice(list(release.indexes)), random.randrange(100), trio.current_time()
        send, message = random.choice(((client.query, code.Shop.look_up), (client.submit, code.Shop.audit)))
        self._check_lookup(index, group, await send(message(index, group, random.random() < 0.5), TIMEOUT_S), began_s)

    async def _await_parcel(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        name, timeout_s = self._recent(random), random.uniform(0.05, 1)
        command = code.AwaitParcel(name, *[random.randrange(2) for _ in release.parameters])
        self._note(name, {"parcel": await client.submit(command, timeout_s, waits=True)})

    async def _put(self, client: SimulatedClient, random: Random, release: Release, code: Any) -> None:
        await client.submit(Put(f"key {random.randrange(3)}", b"", random.uniform(0.1, 1)), TIMEOUT_S)

    def _note(self, name: str, facts: Mapping[str, int]) -> None:
        known = self._orders.setdefault(name, _Order()).facts
        for fact, value in facts.items():
            if fact != "touches" and known.setdefault(fact, (value, trio.current_time()))[0] != value:
                raise Changed(f"the {fact} of {name} was acknowledged as {known[fact][0]}, but is now {value}")

    def _check_read(self, name: str, facts: Mapping[str, int], began_s: float) -> None:
        if not facts:
            raise Changed(f"{name} was acknowledged, but does not exist")
        self._note(name, facts)
        order = self._orders[name]
        least = max([touches for touches, seen_s in order.touches.items() if seen_s < began_s], default=0)
        if not least <= facts["touches"] <= order.attempts:
            raise Changed(f"{name} must have from {least} to {order.attempts} touches, but has {facts['touches']}")

    def _check_lookup(self, index: str, group: int, answer: tuple[int, list[str], list[str]], began_s: float) -> None:
        """Compare a lookup with the handler's own scan, and with the orders that the handler's code may be unable to read."""
        groups, found, scanned = answer
        if found != scanned:
            raise Changed(f"{index} has found {found}, but a scan has found {scanned}")
        for name, order in self._orders.items():
            number, seen_s = order.facts["code"]
            if seen_s < began_s and (name in found) != (number % groups == group % groups):
                raise Changed(f"a lookup of group {group % groups} of {groups} in {index} is wrong about {name}")
        self.reached["lookup checked"] += 1
