"""The dense runs of locks, read-write locks and semaphores."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from fractions import Fraction
from random import Random
from typing import Any, Final

import trio

from tauraft import errors
from tauraft.facade.cluster import AsyncClient
from tauraft.holds import AsyncAcquirable, AsyncHold
from tauraft.limits import SECOND_NS
from tauraft_primitives.fencing.handle import AsyncFenced
from tauraft_primitives.locks.handle import AsyncLock, AsyncLockAll
from tauraft_primitives.locks.messages import LOCKS, RenewAll
from tauraft_primitives.rwlocks.handle import AsyncRwHold, AsyncRwLock, AsyncRwMode
from tauraft_primitives.semaphores.handle import AsyncSemaphore
from tests.simulator.chaos.dense.holds import HoldSubject, draw_timeout, linger, passes
from tests.simulator.chaos.dense.scene import Actor, Scene

# Only the locks of the pair are broken or acquired together. They can therefore be free but reserved for a waiter.
PAIR: Final = ("left", "right")
SINGLE: Final = "single"
READER: Final = Fraction(1, 1_000)
PERMITS: Final = 3


class Locks(HoldSubject):
    handles = (AsyncLock, AsyncLockAll, AsyncHold, AsyncAcquirable, AsyncFenced)

    async def script(self) -> None:
        await self.lose_a_holder("the lock", lambda cluster: cluster.lock("lost").acquire())
        async with self.scene.actor() as slow, self.scene.actor() as other:
            # The TTL starts in the cluster long before the holder learns of its grant, or of its last renewal.
            for name, renews in (("expiring", False), ("renewed", True)):
                with self.scene.slow_answers(slow.name, 0.5):
                    self.rely_on(name, await slow.cluster.lock(name, ttl=2, renew=renews).acquire())
                    await trio.sleep(0.9)  # by now, the first renewal has been answered
                with self.scene.cut_off(slow.name):
                    self.rely_on(name, await other.cluster.lock(name).acquire(timeout=10))
            began_s = trio.current_time()
            await slow.cluster.lock("delayed", ttl=1, renew=False, lock_delay=1).acquire()
            await other.cluster.lock("delayed").acquire(timeout=10)
            self.require(trio.current_time() - began_s > 1.95, "a lock was granted during its lock_delay")
            await slow.cluster.lock("broken", lock_delay=1).acquire()
            began_s = trio.current_time()
            await other.cluster.lock("broken").break_("the holder hangs")
            await other.cluster.lock("broken").acquire(timeout=10)
            self.require(trio.current_time() - began_s > 0.95, "a break has skipped the lock_delay")
            # The timer that three locks have shared fires after two of them were renewed again (SAFETY 98).
            holds = await slow.cluster.lock_all(("kept", "also kept", "released"), ttl=1).acquire()
            self.rely_on("kept", holds["kept"])
            await trio.sleep(0.5)
            await holds["released"].release()
            await trio.sleep(1.1)
            self.require(await other.cluster.lock("kept").locked(), "an outdated timer has ended a renewed lock")
            with self.scene.cut_off(slow.name):
                self.rely_on("kept", await other.cluster.lock("kept").acquire(timeout=2))
            # A lock that is left out of the next renewal still expires with the timer that it has shared.
            names = ("included", "left out")
            tokens = tuple([(await other.cluster.lock(name, ttl=1, renew=False).acquire()).token for name in names])
            await other.cluster.submit(RenewAll(names, tokens))
            await other.cluster.submit(RenewAll(names[:1], tokens[:1]))
            await trio.sleep(1.2)
            self.require(not await other.cluster.lock("left out").locked(), "a lock has outlasted its TTL")
            await self._retry_after_a_loss(slow, other)

    async def _retry_after_a_loss(self, slow: Actor, other: Actor) -> None:
        """Lose locks that the cluster keeps for longer, because only the answers to their renewals are late (SAFETY 105)."""
        for name, delay_s in (("retried", 0), ("retried after a delay", 1)):
            lock = slow.cluster.lock(name, ttl=3, lock_delay=delay_s, reentrant="task", on_loss="signal")
            with suppress(errors.LockLost):
                async with lock as lost:
                    with suppress(errors.LockLost), self.scene.slow_answers(slow.name, 2.1):
                        async with lock:
                            await lost.lost.wait(10)
                    with suppress(errors.Deadlock):
                        await slow.cluster.lock(name).acquire()
                    info = await other.cluster.lock(name).info()
                    self.require(info.token == lost.token, "a lost lock was taken again inside its outermost block")
            expires_ns = (await self._table_of_holds())[name].expires_ns
            try:
                self.rely_on(name, await lock.acquire())
            except errors.Deadlock:
                self.require(False, "the retry after the loss of a lock was taken for a deadlock")
            granted_ns = (await self._table_of_holds())[name].expires_ns - 3 * SECOND_NS
            self.require(granted_ns >= expires_ns + delay_s * SECOND_NS, "a retry has freed a lost lock early")

    async def _table_of_holds(self) -> Any:
        replica: Any = (await self.scene.world.wait_for_leader()).replica
        return replica.machine.state.fsms[LOCKS].holds

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        name, ttl, timeout = random.choice((SINGLE, *PAIR)), random.choice((None, 1, 2)), draw_timeout(random)
        lock = cluster.lock(
            name, timeout=timeout, ttl=ttl, renew=random.random() < 0.5, lock_delay=random.choice((0, 0, 0.5)),
            priority=random.randrange(2),
        )  # fmt: skip
        match random.choice(("block", "block", "release", "try", "all", "reenter", "break")):
            case "block":
                async with lock as hold:
                    await self._use(cluster, hold, random)
            case "release":
                async with await lock.acquire() as hold:
                    await self._use(cluster, hold, random)
                    await lock.release()
                await self.require_ended(cluster, hold)
            case "try":
                if (tried := await lock.try_acquire()) is not None:
                    async with tried:
                        await self._use(cluster, tried, random)
            case "all":
                async with cluster.lock_all(random.sample(PAIR, 2), ttl=ttl, timeout=timeout) as holds:
                    for hold in holds.values():
                        self.rely_on(hold.name, hold)
                    await linger(random)
            case "reenter":
                lock = cluster.lock(SINGLE, timeout=timeout, reentrant="task")
                async with lock as hold:
                    async with lock as inner:
                        self.require(inner.token == hold.token, "a reentrant lock got a second token")
                    await self._use(cluster, hold, random)
                    self.require(await lock.locked() or not passes(hold), "an inner block released the lock")
            case _:
                await cluster.lock(random.choice(PAIR)).break_("chaos", timeout=0.5)

    async def _use(self, cluster: AsyncClient, hold: AsyncHold, random: Random) -> None:
        self.rely_on(hold.name, hold)
        self.require((hold.remaining() > 0) == passes(hold), f"remaining() and check() of {hold} disagree")
        await (self.work(hold, random) if hold.name == SINGLE else linger(random))
        written = await cluster.fenced(hold.token).put(hold.name, str(hold.token), return_previous=True)
        before = 0 if written.previous is None else int(written.previous.value)
        self.require(before < hold.token, f"a write with the token {hold.token} followed one with {before}")

    async def inspect(self, cluster: AsyncClient) -> None:
        info = await cluster.lock(SINGLE).info()
        self.require(info.holder or info.delayed_until or not info.waiters, "a free lock has waiters")

    async def judge(self, cluster: AsyncClient) -> None:
        async def used() -> object:
            infos = [await cluster.lock(name).info() for name in (SINGLE, *PAIR)]
            return [info for info in infos if info.holder or info.waiters or info.delayed_until]

        await self.scene.require_none_left(used, "locks that nobody wants are still in use")


class RwLocks(HoldSubject):
    handles = (AsyncRwLock, AsyncRwMode, AsyncRwHold)

    async def script(self) -> None:
        await self.lose_a_holder("the write lock", lambda cluster: cluster.rwlock("lost").write.acquire())

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        lock = cluster.rwlock(self.contested_name(), timeout=draw_timeout(random))
        if random.random() < 0.6:
            async with lock.read as hold:
                self.rely_on(lock.name, hold, READER)
                await self.work(hold, random)
            return
        async with lock.write as hold:
            reliance = self.rely_on(lock.name, hold)
            await self.work(hold, random)
            if random.random() < 0.5:
                reliance.share = READER
                await hold.downgrade()
                await self.work(hold, random)
            await hold.release()
        await self.require_ended(cluster, hold)

    async def inspect(self, cluster: AsyncClient) -> None:
        info = await cluster.rwlock(self.recent_name()).info()
        self.require(info.writer or info.readers or not info.waiters, "a free read-write lock has waiters")
        self.require(not (info.writer and info.readers), "a lock has both a writer and readers")

    async def judge(self, cluster: AsyncClient) -> None:
        async def users() -> object:
            infos = [await cluster.rwlock(name).info() for name in self.names]
            return [info for info in infos if info.writer or info.readers or info.waiters]

        await self.scene.require_none_left(users, "a read-write lock that nobody wants is still in use")


class Semaphores(HoldSubject):
    handles = (AsyncSemaphore,)

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._sizes: defaultdict[str, dict[AsyncHold, int]] = defaultdict(dict)

    async def script(self) -> None:
        await self.lose_a_holder("the permit", lambda cluster: cluster.semaphore("lost", 1).acquire())
        async with self.scene.actor() as actor:
            for sizes in ((1, 2), (2, 1)):
                for size in sizes:
                    if hold := await actor.cluster.semaphore(f"sizes {sizes}", size).try_acquire():
                        self._check_sizes(hold, size)

    def _check_sizes(self, hold: AsyncHold, size: int) -> None:
        """Record a new hold of one permit, and check that no holder is among more holders than it allows (SAFETY 127)."""
        sizes = {one: its for one, its in (self._sizes[hold.name] | {hold: size}).items() if passes(one)}
        self._sizes[hold.name] = sizes
        self.require(
            all(len(sizes) <= its for its in sizes.values()),
            f"{hold.name} has holders with the sizes {[*sizes.values()]}",
        )

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        await (self._use_another_size if random.random() < 0.3 else self._use_or_resize)(cluster, random)

    async def _use_another_size(self, cluster: AsyncClient, random: Random) -> None:
        name, size = self.scene.current("deployed", 2), random.randint(1, PERMITS)
        async with await cluster.semaphore(name, size).acquire(draw_timeout(random)) as hold:
            self._check_sizes(hold, size)
            await self.work(hold, random)

    async def _use_or_resize(self, cluster: AsyncClient, random: Random) -> None:
        semaphore = cluster.semaphore(self.contested_name(), PERMITS, timeout=draw_timeout(random))
        count = random.choice((1, 2))
        if random.random() < 0.15:
            await semaphore.resize(random.choice((PERMITS - 1, PERMITS, PERMITS)))
            return
        hold = await (semaphore.try_acquire(count=count) if random.random() < 0.3 else semaphore.acquire(count=count))
        if hold is not None:
            async with hold:
                self.rely_on(semaphore.name, hold, Fraction(count, PERMITS))
                await self.work(hold, random)

    async def inspect(self, cluster: AsyncClient) -> None:
        info = await cluster.semaphore(self.recent_name(), PERMITS).info()
        self.require(info.available < 2 or not info.waiters, "a semaphore has enough permits for its first waiter")

    async def judge(self, cluster: AsyncClient) -> None:
        async def users() -> object:
            infos = [await cluster.semaphore(name, PERMITS).info() for name in self.names]
            return [info for info in infos if info.holders or info.waiters or info.available != info.permits]

        await self.scene.require_none_left(users, "permits that nobody wants are still in use")
