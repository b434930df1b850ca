"""What some clients do that must cost nobody else anything: some runs have some of it besides the workload.

Each is a job for ``Workload.employ``, and judges what it is told itself; that the others go on undisturbed is judged as in any run.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

import trio

from tauraft.errors import TauraftError, Unavailable
from tauraft.fsm import Command
from tauraft.limits import MAX_ANSWER_BYTES, MAX_PARTS, MAX_ROW_BYTES, MAX_VALUE_BYTES, MIB
from tauraft.machine import AT_ONCE
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.kv.messages import Delete, Get, Put
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.chaos.scale import MAX_OUTSTANDING
from tests.simulator.chaos.unruly import FAILURES, Fail, FailToAnswer, Keep, LookAtTheClock, Mistype, Swallow, Tell
from tests.simulator.chaos.workload import THINK_S, Workload

LARGE: Final = bytes(5 * MIB)
MAX_LOST: Final = 2  # sessions, by faults that come at that time
LARGE_ONES: Final = 3  # together they are more than any frame holds


class Hazards:
    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self.met = 0  # refusals that were due, and came
        self._lost: set[str] = set()  # clients, over a command at the limits

    def _goes_on(self, client: SimulatedClient) -> bool:
        return not self._workload.is_over and not client.is_lost

    async def call_an_unruly_plugin(self, client: SimulatedClient, random: Random) -> None:
        """Each call is refused, or its outcome unknown; none is answered as if all were well."""
        while self._goes_on(client):
            kind = random.choice(FAILURES)
            match random.randrange(5):
                case 0:
                    await self._must_fail(client.query(FailToAnswer(kind), 3), f"a query that raises {kind}")
                case 1:
                    await self._must_fail(client.submit(Mistype(random.random() < 0.5), 3), "a value of another type")
                case 2:
                    try:
                        await client.submit(Fail(kind, random.randrange(1, 2_000_000_000)), 3)
                    except TauraftError:
                        pass
                case _:
                    await self._must_fail(client.submit(Fail(kind), 3), f"a command that raises {kind}")
            await trio.sleep(random.uniform(0, 2 * THINK_S))

    async def call_a_fickle_plugin(self, client: SimulatedClient, random: Random) -> None:
        """Its replicas differ by its own fault: it may be suspended, and no member for it."""
        while self._goes_on(client):
            try:
                await client.submit(LookAtTheClock(), 3)
            except TauraftError:
                self.met += 1
            await trio.sleep(random.uniform(0, 4 * THINK_S))

    async def _must_fail(self, call: object, what: str) -> None:
        try:
            answer = await call  # type: ignore[misc]
        except TauraftError:
            self.met += 1
        else:
            raise AssertionError(f"{what} was answered with {answer!r:.60}")

    async def go_to_the_limits(self, client: SimulatedClient, random: Random) -> None:
        """Commands, answers and rows as large as they may be, one more than that, and many at once.

        Once for each client: megabytes through three replicas take more of the CPU than all else in a run.
        """
        await trio.sleep(random.uniform(0, 8))
        match random.choice(("commands", "commands", "commands", "answer", "row", "transaction")):
            case "commands":
                # The leader hears of none of it: whoever follows the next one has all of it to send at the same time.
                leader = self._workload.world.leader
                async with trio.open_nursery() as nursery:
                    if leader is not None:
                        leader.pause()
                    for _ in range(LARGE_ONES):
                        nursery.start_soon(self._answered, client, Swallow(LARGE))
                    await trio.sleep(3)
                    if leader is not None:
                        leader.resume()
            case "answer":
                size = random.choice((MAX_ANSWER_BYTES - 100, MAX_ANSWER_BYTES + 1, 13 * MIB))
                if await self._answered(client, Tell(size)) is not None and size > MAX_ANSWER_BYTES:
                    raise AssertionError(f"an answer of {size} bytes was given")
            case "row":
                size = MAX_ROW_BYTES // 2 + random.randrange(-1_000, 1_000)
                for _ in range(2):
                    await self._answered(client, Keep(size))
                await trio.sleep(random.uniform(0, THINK_S))
                await self._answered(client, Keep(0))
            case _:
                await self._answered(client, Put("limit", LARGE[:MAX_VALUE_BYTES]))
                await self._answered(client, Transaction((), [Get("limit") for _ in range(13)]).command)
                await self._answered(client, Delete("limit"))
        while self._goes_on(client):
            await trio.sleep(1)

    async def _answered(self, client: SimulatedClient, command: Command[Any]) -> Any:
        """None where it was refused. What nobody can answer costs one session after the other."""
        while not client.is_lost:
            is_calm = self._workload.is_over  # the last fault is over, too
            try:
                return await client.submit(command, 20)
            except Unavailable:
                if is_calm:
                    raise AssertionError(f"nobody answers {type(command).__name__}, although all is well") from None
            except TauraftError:
                self.met += 1
                return None
        self._lost.add(client.name)
        if len(self._lost) > MAX_LOST:
            raise AssertionError(f"one session after the other was lost over {type(command).__name__}")
        return None

    async def work_beside_a_long_wait(self, client: SimulatedClient, random: Random) -> None:
        """One task waits for what does not come; others of the same session send more commands than a session keeps answers of."""

        name = f"long/{client.name}"
        while self._goes_on(client):
            try:
                await client.submit(Acquire(name, party=1), waits=True)
                break
            except TauraftError:
                await trio.sleep(THINK_S)

        async def wait() -> None:
            try:
                await client.submit(Acquire(name, party=2), timeout_s=3_600, waits=True)
            except TauraftError:
                return
            raise AssertionError(f"two parties hold {name}")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            while self._goes_on(client):
                async with trio.open_nursery() as burst:
                    for number in range(MAX_OUTSTANDING // 2):
                        burst.start_soon(self._must_not_pile_up, client, f"beside-{number}")
                await trio.sleep(random.uniform(0, THINK_S))
            nursery.cancel_scope.cancel()

    async def let_a_crowd_expire(self, client: SimulatedClient, random: Random) -> None:
        """Hundreds of keys whose ttl ends at one moment, several times over."""
        crowd = range(random.choice((AT_ONCE, 200, MAX_PARTS)))
        while self._goes_on(client):
            ttl = random.uniform(0.5, 4)
            puts = [Put(f"crowd/{client.name}/{number}", b"x", ttl) for number in crowd]
            try:
                await client.submit(Transaction((), puts).command, 5)
            except TauraftError:
                self.met += 1
            await trio.sleep(random.uniform(0.5, 3))

    async def _must_not_pile_up(self, client: SimulatedClient, key: str) -> None:
        try:
            await client.submit(Put(key, b"x"), timeout_s=3)
        except TauraftError as error:
            if error.code == "too-many-outstanding":
                raise
