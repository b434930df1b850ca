"""Provides the jobs of the simulated clients, and records their operations for the checkers.

To test linearizability, clients use registers, sums, and a pair of keys that they read and write in transactions. The
sums also reveal a command that was applied twice. To test mutual exclusion, clients increment a counter under a lock.
One client writes large values, so that logs and snapshots grow.

Each client has a real session. A recorded operation is never retried: its error is recorded with the outcome that the
error reports. If a client is killed, its pending operation is recorded with an unknown outcome.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from random import Random
from typing import Any, TypeAlias

import trio

from tauraft.errors import TauraftError
from tauraft.fsm.packing import pack_bytes
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.counters.messages import Add as Count
from tauraft_primitives.kv.messages import CompareAndSet, Get, Put
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.locks.messages import Acquire, Release
from tests.simulator.chaos.checkers.exclusion import Exclusion, OneChecks
from tests.simulator.chaos.checkers.linearizability import check_linearizable
from tests.simulator.chaos.history import History, Known, Operation
from tests.simulator.chaos.migrations.ledger import Balance
from tests.simulator.chaos.plans import IdleSpell
from tests.simulator.chaos.programs import Main, Program
from tests.simulator.chaos.tally import Add, AddWithNote

Work: TypeAlias = Callable[[SimulatedClient, Random], Awaitable[None]]
THINK_S = 0.3
ON_A_HOST = 0.4
PAIR = ("pair/a", "pair/b")


class Workload:
    """The jobs of the clients of one namespace, and the history and counters that they share."""

    def __init__(self, world: World, namespace: str | None = None, think_s: float = THINK_S) -> None:
        self.world, self.namespace, self.think_s = world, namespace or world.namespace, think_s
        self.history = History()
        self.exclusion = Exclusion()
        self.checks = OneChecks()
        self.counted = 0
        self.maybe_counted = 0
        self.acknowledged = 0
        self.called_back: set[tuple[str, datetime, str]] = set()  # the cron outcomes that a callback has had
        self.revoked: set[int] = set()  # the sessions that an operator has tried to end
        self.spared: set[str] = set()  # the labels of sessions that the operator must not end
        self.is_over = False
        self.clients: list[SimulatedClient] = []  # the clients that are currently running
        self.programs: list[Program] = []
        self._is_large_due = trio.Event()
        self._idle_spell: IdleSpell | None = None
        self._resumed = trio.Event()
        self._jobs: dict[trio.CancelScope, bool] = {}  # whether each running job holds locks

    @property
    def is_idle(self) -> bool:
        return self._idle_spell is not None

    @contextmanager
    def idle(self, spell: IdleSpell) -> Iterator[None]:
        """Kill all clients, and start none during the block. With "held lock", the programs keep running."""
        self._idle_spell, self._resumed = spell, trio.Event()
        for scope, holds_locks in self._jobs.items():
            if self._must_rest(holds_locks):
                scope.cancel()
        try:
            yield
        finally:
            self._idle_spell = None
            self._resumed.set()

    def _must_rest(self, holds_locks: bool) -> bool:
        return self.is_idle and not (holds_locks and self._idle_spell == "held lock")

    async def repeat(self, job: Callable[[], Awaitable[None]], holds_locks: bool = False) -> None:
        """Run ``job`` again and again until the run is over, except during an idle spell."""
        while not self.is_over:
            if self._must_rest(holds_locks):
                await self._resumed.wait()
            with trio.CancelScope() as scope:
                self._jobs[scope] = holds_locks
                await job()
            del self._jobs[scope]

    async def employ(self, work: Work, random: Random) -> None:
        """Run ``work`` until the run is over, starting a new client whenever one is killed or loses its session."""
        await self.repeat(partial(self._run_client, work, random))

    async def _run_client(self, work: Work, random: Random) -> None:
        # Some clients can reach only the node on their own host. While that node cannot serve them, it relays their
        # requests to another member.
        host = random.choice(self.world.nodes) if random.random() < ON_A_HOST else None
        async with self.world.client(host=host, namespace=self.namespace) as client:
            self.clients.append(client)
            try:
                with client.life:
                    await client.opened()
                    await work(client, random)
            finally:
                self.clients.remove(client)

    async def employ_program(self, main: Main, random: Random) -> None:
        """Run ``main`` until the run is over, starting a new program whenever one dies."""

        async def run() -> None:
            self.programs.append(program := Program(self.world, random))
            try:
                await program.run(main)
            finally:
                self.programs.remove(program)
            await trio.sleep(0.2)

        await self.repeat(run, holds_locks=True)

    async def use_registers(self, client: SimulatedClient, random: Random) -> None:
        """Run random puts, gets, compare-and-sets and additions on a few keys, and transactions on a pair of keys."""
        number = 0
        while not self.is_over and not client.is_lost:
            number += 1
            key = f"key-{random.randrange(3)}"
            value = f"{client.name}/{number}"
            match random.choice(("put", "get", "get", "cas", "add", "count", "write pair", "read pair")):
                case "put":
                    await self.note(
                        client.name, "put", key, value, client.submit(Put(key, value.encode()), 3), _nothing
                    )
                case "get":
                    await self.note(client.name, "get", key, None, client.query(Get(key), 3), _text)
                case "cas":
                    expected = f"client-{random.randrange(1, 4)}/{random.randrange(1, number + 1)}"
                    command = CompareAndSet(key, expected.encode(), value.encode())
                    await self.note(client.name, "cas", key, (expected, value), client.submit(command, 3), _is_done)
                case "count":
                    amount, counter = random.randrange(1, 1 << 30), f"counter-{random.randrange(2)}"
                    await self.note(
                        client.name, "add", counter, amount, client.submit(Count(counter, amount), 3), _itself
                    )
                case "write pair":
                    written = Transaction((), [Put(one, value.encode()) for one in PAIR]).command
                    await self.note(client.name, "put", "pair", value, client.submit(written, 3), _nothing)
                case "read pair":
                    both = Transaction((), [Get(one) for one in PAIR])
                    read = client.submit(both.command, 3)
                    await self.note(client.name, "get", "pair", None, read, partial(_one_of, both))
                case _:
                    amount = random.randrange(1, 1 << 30)
                    sum_of = f"sum-{random.randrange(2)}"
                    # A client may get the next version of a plugin's commands before or after the members do.
                    added = random.choice((Add, AddWithNote))(sum_of, amount)
                    await self.note(client.name, "add", sum_of, amount, client.submit(added, 3), _itself)
            await trio.sleep(random.uniform(0, self.think_s))

    async def note(
        self,
        client: str,
        kind: str,
        key: str,
        argument: Any,
        act: Awaitable[Any],
        read: Callable[[Any], Any],
    ) -> None:
        """Await ``act``, and record it in the history. ``read`` turns its answer into the operation's result."""
        called = trio.current_time()
        known, result = Known.UNKNOWN, None
        try:
            result = read(await act)
        except TauraftError as error:
            known = Known.UNKNOWN if error.outcome == "unknown" and kind != "get" else Known.NOT_APPLIED
        else:
            known = Known.OK
            self.acknowledged += 1
        finally:
            self.history.add(Operation(client, kind, key, argument, result, called, trio.current_time(), known))

    async def continue_from(
        self, before: Workload, client: SimulatedClient, began_s: float, ended_s: float, postponed: Sequence[bytes]
    ) -> None:
        """Start from the state of a restored backup, which was taken between the two times during ``before``.

        The state is added to the earlier history as a read of each key, so that its checker judges the backup too.
        ``postponed`` has the commands that were waiting for a migration in the backup. The restore may run one that the
        old cluster later dropped, so their keys are judged only by what came before.
        """
        self.exclusion, self.checks = before.exclusion, before.checks  # tokens must increase across a restore
        entry = await client.query(Get("count"))
        self.counted = 0 if entry is None else int(entry.value)
        for key in before.history.named_keys():
            kind, value = await _read(client, key)
            read = Operation("backup", kind, key, 0, value, began_s, ended_s, Known.OK)
            if any(pack_bytes(key) in command for command in postponed):  # the encoding includes the length
                check_linearizable(before.history.branch(read))
            else:
                before.history.add(read)
            self.history.add(Operation("restore", "put", key, value, None, began_s, ended_s, Known.OK))

    def write_large(self) -> None:
        """Make the client that runs ``grow`` write about twenty disk sectors immediately."""
        self._is_large_due.set()

    async def grow(self, client: SimulatedClient, random: Random) -> None:
        """Write values of a few kilobytes, so that log segments roll over and snapshots consist of several pieces."""
        while not self.is_over and not client.is_lost:
            size = 10_000 if self._is_large_due.is_set() else random.randrange(4_000)
            self._is_large_due = trio.Event()
            try:
                await client.submit(Put(f"large-{random.randrange(40)}", random.randbytes(size)), timeout_s=3)
            except TauraftError:
                pass
            with trio.move_on_after(random.uniform(0, 2 * self.think_s)):
                await self._is_large_due.wait()

    async def count_under_lock(self, client: SimulatedClient, random: Random) -> None:
        """Increment a counter by a read and a write under a lock. Two overlapping holders would lose an increment."""
        while not self.is_over and not client.is_lost:
            try:
                with trio.move_on_after(random.choice((0.3, 3, 30, 30))) as waited:
                    grant = await client.submit(Acquire("lock"), timeout_s=random.uniform(0.5, 20), waits=True)
            except TauraftError:
                await trio.sleep(random.uniform(0.05, 0.2))
                continue
            if waited.cancelled_caught or client.is_past_deadline:
                continue  # the client gave up, or lost its session before the grant arrived
            token = grant.token
            self.exclusion.acquired("lock", client.name, token)
            client.on_lost = lambda token=token: self.exclusion.gave_up("lock", client.name, token)  # type: ignore[misc]
            try:
                await self._count_one(client, random)
            except TauraftError:
                pass
            finally:
                self.exclusion.gave_up("lock", client.name, token)
            while not client.is_lost:
                try:
                    await client.submit(Release("lock", token), timeout_s=5)
                    break
                except TauraftError as error:
                    if error.code == "not-holder":
                        break
            await trio.sleep(random.uniform(0, self.think_s))

    async def _count_one(self, client: SimulatedClient, random: Random) -> None:
        entry = await client.query(Get("count"), timeout_s=5)
        await trio.sleep(random.uniform(0, 0.1))
        if client.is_past_deadline:
            return
        count = 0 if entry is None else int(entry.value)
        self.maybe_counted += 1
        try:
            await client.submit(Put("count", b"%d" % (count + 1)), timeout_s=5)
        except TauraftError as error:
            self.maybe_counted -= error.outcome == "not-applied"
            raise
        self.maybe_counted -= 1
        self.counted += 1


async def _read(client: SimulatedClient, key: str) -> tuple[str, Any]:
    """Read a key of the history, and return the kind of that operation and its result. A sum is read by adding 0."""
    if key.startswith(("counter", "sum")):
        return "add", await client.submit(Count(key, 0) if key.startswith("counter") else Add(key, 0))
    if key.startswith("account"):
        return "get", await client.query(Balance(key), timeout_s=60)  # it may have to wait for a migration
    if key == "pair":
        both = Transaction((), [Get(one) for one in PAIR])
        return "get", _one_of(both, await client.submit(both.command))
    return "get", _text(await client.query(Get(key)))


def _one_of(both: Transaction, done: Any) -> str | None:
    """Return the value that both keys of the pair hold, or a "torn" marker if they differ."""
    first, second = map(_text, both.result_of(done).results)
    return first if first == second else f"torn: {first}, {second}"


def _nothing(answer: Any) -> None:
    return None


def _text(entry: Any) -> str | None:
    return None if entry is None else entry.value.decode()


def _is_done(answer: Any) -> bool:
    return answer is not None


def _itself(answer: Any) -> Any:
    return answer
