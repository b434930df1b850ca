"""Provides hazards: client behaviours that must not harm other clients. Some runs add them to the normal workload.

Each hazard is a job for ``Workload.employ``, and checks the responses that it gets. The usual checkers of a run verify
that the other clients are unaffected.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Any, Final

import trio

from tauraft.errors import TauraftError, Unavailable
from tauraft.fsm import Command
from tauraft.limits import MAX_ANSWER_BYTES, MAX_PARTS, MAX_ROW_BYTES, MAX_VALUE_BYTES, MIB
from tauraft.server.state_machine import AT_ONCE
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.kv.messages import Delete, Get, Put
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.queues.messages import AckMany, Enqueue, Nack, Pop, TakeItems, TimeLeft
from tests.simulator.chaos.scale import MAX_OUTSTANDING
from tests.simulator.chaos.unruly import FAILURES, Fail, FailToAnswer, Keep, LookAtTheClock, Mistype, Swallow, Tell
from tests.simulator.chaos.workload import THINK_S, Workload

LARGE: Final = bytes(5 * MIB)
MAX_LOST: Final = 2  # how many sessions unrelated faults may end while a large command is pending
VISIBILITY_S: Final = 1.0
LARGE_ONES: Final = 3  # together, this many large commands exceed the size limit of a frame


class Hazards:
    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self.met = 0  # counts the expected refusals
        self._lost: set[str] = set()  # the clients that lost their session during a large command

    def _goes_on(self, client: SimulatedClient) -> bool:
        return not self._workload.is_over and not client.is_lost

    async def call_an_unruly_plugin(self, client: SimulatedClient, random: Random) -> None:
        """Call a plugin that fails. Each failing call must be refused or have an unknown outcome, never succeed."""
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
        """Call a nondeterministic plugin. Below level 8 it may be suspended, but no member may stop because of it."""
        while self._goes_on(client):
            try:
                await client.submit(LookAtTheClock(), 3)
            except TauraftError:
                self.met += 1
            await trio.sleep(random.uniform(0, 4 * THINK_S))

    async def finish_queue_items(self, client: SimulatedClient, random: Random) -> None:
        """Put and pop items. Their records are history, which has to give way if the quota becomes tight."""
        while self._goes_on(client):
            count = random.randrange(1, 8)
            puts = [Enqueue("finished", b"", random.randbytes(16).hex()) for _ in range(count)]
            with suppress(TauraftError):
                await client.submit(Transaction((), [*puts, *[Pop("finished")] * count]).command, 3)
            await trio.sleep(random.uniform(0, 4 * THINK_S))

    async def settle_queue_items(self, client: SimulatedClient, random: Random) -> None:
        """Claim items, return some with backoff, and acknowledge all in one batch, sometimes too late (SAFETY 76)."""
        while self._goes_on(client):
            with suppress(TauraftError):
                await client.submit(Transaction((), [Enqueue("settled", b"")] * 3).command, 3)
                tokens = tuple(one.token for one in await client.submit(TakeItems("settled", VISIBILITY_S, 4), 3))
                returned = tokens[: random.randrange(2)]
                for token in returned:
                    await client.submit(Nack(token, backoff=True), 3)
                await trio.sleep(random.choice((0, 0, 0, 2 * VISIBILITY_S)))
                left = await client.query(TimeLeft("settled", tokens), 3)
                assert max(left, default=0) <= VISIBILITY_S, f"claims of {VISIBILITY_S} s are said to last {left} s"
                stale = await client.submit(AckMany("settled", tokens), 3)
                assert set(returned) <= set(stale), f"the returned claims {returned} were acknowledged"
                assert await client.submit(AckMany("settled", tokens), 3) == tokens, "a claim was acknowledged twice"
            await trio.sleep(random.uniform(0, 4 * THINK_S))

    async def _must_fail(self, call: object, what: str) -> None:
        try:
            answer = await call  # type: ignore[misc]
        except TauraftError:
            self.met += 1
        else:
            raise AssertionError(f"{what} was answered with {answer!r:.60}")

    async def go_to_the_limits(self, client: SimulatedClient, random: Random) -> None:
        """Use commands, answers or rows around their size limits, or send several large commands at once.

        Each client does this only once, because replicating megabytes takes more CPU time than the rest of a run.
        """
        await trio.sleep(random.uniform(0, 8))
        match random.choice(("commands", "commands", "commands", "answer", "row", "transaction")):
            case "commands":
                # The paused leader gets none of the commands, so all of them must go to the next leader at once.
                leader = self._workload.world.leader
                async with trio.open_nursery() as nursery:
                    if leader is not None:
                        leader.pause()
                    for _ in range(LARGE_ONES):
                        nursery.start_soon(self._answered, client, Swallow(LARGE))
                    try:
                        await trio.sleep(3)
                    finally:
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
        """Retry ``command`` until it is answered. Return None if it is refused or the session is lost.

        A command that the cluster can never answer would end one session after another, which fails the run.
        """
        while not client.is_lost:
            is_calm = self._workload.is_over  # true only after the last fault has ended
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
        """Wait for a lock that is never released, while other tasks send commands in the same session.

        The other tasks send more commands than a session stores answers for. The long wait must not get them refused.
        """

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
        """Repeatedly write up to hundreds of keys that all expire at the same moment."""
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
