"""The application's three programs. They use only the public API, and write what they see into the ``Records``.

The *web* process serves one request in each second. A *worker* runs cron jobs, consumes two queues and holds partitions.
The *bystander* only holds locks and leases, and watches keys.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final

import trio

from tauraft import AsyncClient, AsyncPartition, AsyncTick, TickRow, errors, events
from tests.simulator.populated.plugins import Pay, Pulse
from tests.simulator.populated.records import Records

PARTITIONS: Final = 64
DECLARED_JOBS: Final = 10
DECLARED_EVERY_S: Final = 30
# An invoice and a charge take so long that most faults interrupt one.
INVOICE_EVERY: Final = 5  # requests
INVOICE_S: Final = 6.0
CHARGE_S: Final = 8.0
MAX_ATTEMPTS: Final = {"mail": None, "invoices": 5}


@dataclass(frozen=True, slots=True)
class Sizes:
    """The application's counts, of which ``scale`` is the share that a run uses."""

    scale: float = 1.0
    workers: int = 24

    def of(self, count: int) -> int:
        return max(1, int(count * self.scale))

    @property
    def accounts(self) -> int:
        return self.of(1_000)

    @property
    def watches(self) -> int:
        return self.of(200)


@dataclass(slots=True)
class Shared:
    """What all processes can reach besides the cluster."""

    records: Records
    sizes: Sizes
    is_downstream_down: bool = False  # the jobs and the mail need this service
    requests: int = 0
    charges_in_work: int = 0
    partitions: list[AsyncPartition] = field(default_factory=list)
    holds: list[Any] = field(default_factory=list)  # the bystander's, once it has them all

    def call_downstream(self) -> None:
        if self.is_downstream_down:
            raise ConnectionError("the downstream service is down")


class Web:
    def __init__(self, shared: Shared) -> None:
        self._shared, self._records = shared, shared.records

    async def main(self, cluster: AsyncClient, random: Random) -> None:
        while True:
            self._shared.requests += 1
            number = self._shared.requests
            calls: dict[str, Callable[[], Awaitable[object]]] = {
                "enqueue": partial(self._enqueue, cluster, number),
                "pay": partial(self._pay, cluster, number),
                "ping": partial(cluster.submit, Pulse.ping()),
                "write a setting": partial(self._write_setting, cluster, number, random),
                "write a session": partial(cluster.kv.put, f"session/{number}", b"x", ttl=45),
                "log in": cluster.rate_limit(f"login/{number % 300}", rate=0.01, burst=5).try_acquire,
                "wait for the rate": partial(cluster.rate_limit("api", rate=10, burst=1).acquire, timeout=5),
                "wait for a lock": partial(self._wait_for_lock, cluster),
            }
            for name, call in calls.items():
                await self._measure(name, call)
            await trio.sleep(1)

    async def _measure(self, name: str, call: Callable[[], Awaitable[object]]) -> None:
        began_s = trio.current_time()
        try:
            await call()
        except errors.PluginSuspended as error:
            self._records.broken.append(str(error))
        except errors.TauraftError as error:
            self._records.counts[f"errors {type(error).__name__}"] += 1
        longest_s = self._records.longest_calls_s
        longest_s[name] = max(longest_s.get(name, 0.0), trio.current_time() - began_s)

    async def _enqueue(self, cluster: AsyncClient, number: int) -> None:
        group = f"user/{number % 20}" if number % 2 else None
        items = [("mail", group, 0), ("mail", group, 0 if group else 5)]
        items += [("invoices", None, 0)] * (number % INVOICE_EVERY == 1)
        for part, (queue, group, delay_s) in enumerate(items):
            id = f"{number}/{part}"
            await cluster.queue(queue).put(b"hello", id=id, group=group, delay=delay_s, dedupe_for=600)
            self._records.queues[queue].put(id, group)

    async def _pay(self, cluster: AsyncClient, number: int) -> None:
        self._records.payments_sent += 1
        await cluster.submit(Pay(number % self._shared.sizes.accounts))
        self._records.payments_confirmed += 1

    async def _write_setting(self, cluster: AsyncClient, number: int, random: Random) -> None:
        watched = random.randrange(self._shared.sizes.watches)
        await cluster.kv.put(f"settings/{watched}/value", str(number))
        self._records.written[watched] = number

    async def _wait_for_lock(self, cluster: AsyncClient) -> None:
        if self._shared.holds:
            with suppress(errors.WaitTimeout):
                async with cluster.lock("held/1", timeout=0.01):
                    if any(hold.name == "held/1" and _is_held(hold) for hold in self._shared.holds[1:2]):
                        self._records.broken.append("a lock has two holders")


class Worker:
    def __init__(self, shared: Shared) -> None:
        self._shared, self._records = shared, shared.records
        self._claiming = trio.CancelScope()

    def declare(self, cluster: AsyncClient) -> None:
        cron = partial(cluster.cron, on_failure=self._alert)
        cron(None, name="sync", concurrency=10, timeout=60)(self._run)
        cron(None, name="remind", timeout=60)(self._run)
        cron(None, name="charge")(self._charge)
        for number in range(DECLARED_JOBS):
            cron(f"@every {DECLARED_EVERY_S}s", name=f"own/{number}")(self._run)

    async def main(self, cluster: AsyncClient, random: Random) -> None:
        """Work until the cluster object closes."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._consume, cluster, "mail", self._send_mail)
            nursery.start_soon(self._consume, cluster, "invoices", partial(trio.sleep, INVOICE_S))
            nursery.start_soon(self._take_partitions, cluster)

    async def _run(self, tick: AsyncTick) -> None:
        self._records.ticks.began(tick.job, at_s := int(tick.scheduled_at.timestamp()))
        self._shared.call_downstream()
        self._records.ticks.finished(tick.job, at_s)

    async def _charge(self, tick: AsyncTick) -> None:
        self._records.ticks.began(tick.job, at_s := int(tick.scheduled_at.timestamp()))
        self._shared.charges_in_work += 1
        try:
            await trio.sleep(CHARGE_S)
        finally:
            self._shared.charges_in_work -= 1
        self._records.ticks.finished(tick.job, at_s)

    async def _alert(self, row: TickRow) -> None:
        self._records.ticks.alerted(row)

    async def _send_mail(self) -> None:
        self._shared.call_downstream()

    async def _consume(self, cluster: AsyncClient, name: str, work: Callable[[], Awaitable[None]]) -> None:
        queue, items = cluster.queue(name, max_attempts=MAX_ATTEMPTS[name]), self._records.queues[name]
        while True:
            try:
                async with queue.claim(timeout=None) as job:
                    items.began(job.id, job.attempts)
                    await work()
                    items.finished(job.id, job.group)
            except errors.Shutdown:
                return
            except ConnectionError:
                pass
            except errors.TauraftError:
                await trio.sleep(0.1)

    async def _take_partitions(self, cluster: AsyncClient) -> None:
        while True:
            try:
                async with cluster.partitioner("orders", PARTITIONS) as mine, trio.open_nursery() as nursery:
                    with suppress(errors.TauraftError):
                        async for partition in mine:
                            nursery.start_soon(self._hold, partition)
                    nursery.cancel_scope.cancel()
            except errors.Shutdown:
                return
            except errors.TauraftError:
                pass
            await trio.sleep(0.1)

    async def _hold(self, partition: AsyncPartition) -> None:
        held = self._shared.partitions
        with suppress(errors.TauraftError):
            async with partition:
                if _is_held(partition) and any(one.partition == partition.partition and _is_held(one) for one in held):
                    self._records.broken.append(f"partition {partition.partition} has two workers")
                held.append(partition)
                try:
                    await trio.sleep_forever()
                finally:
                    held.remove(partition)


class Bystander:
    def __init__(self, shared: Shared) -> None:
        self._shared, self._records = shared, shared.records

    async def main(self, cluster: AsyncClient, random: Random) -> None:
        sizes = self._shared.sizes
        locks = [cluster.lock(f"held/{number}", ttl=None if number % 4 else 30) for number in range(sizes.of(800))]
        takes = [lock.acquire for lock in locks] + [partial(cluster.lease, 30)] * sizes.of(100)
        self._shared.holds = []
        async with trio.open_nursery() as nursery:
            for number in range(sizes.watches):
                nursery.start_soon(self._watch, cluster, number)
            self._shared.holds = await gather(takes)

    async def _watch(self, cluster: AsyncClient, number: int) -> None:
        listing = await cluster.kv.items(f"settings/{number}/")
        for entry in listing:
            self._records.seen[number] = int(entry.value)
        async with cluster.kv.watch(prefix=f"settings/{number}/", since_revision=listing.revision) as watch:
            async for event in watch:
                for entry in event.entries if isinstance(event, events.Resync) else [event.entry]:
                    self._records.seen[number] = int(entry.value)


async def gather(calls: list[Callable[[], Awaitable[Any]]]) -> list[Any]:
    """Make the calls concurrently, so that they share log entries, and return their results in order."""
    results: list[Any] = [None] * len(calls)

    async def call(number: int) -> None:
        results[number] = await calls[number]()

    async with trio.open_nursery() as nursery:
        for number in range(len(calls)):
            nursery.start_soon(call, number)
    return results


def _is_held(hold: Any) -> bool:
    try:
        hold.check()
    except errors.TauraftError:
        return False
    return True
