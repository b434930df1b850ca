"""Checks the rules that every kind of hold shares.

Exclusion is judged by which holds pass ``check()`` at the same instant. The checker makes that call itself, so it also
sees what a paused program, or another task of a program that waits for an answer, would find.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from fractions import Fraction
from random import Random
from typing import Any, Final, Protocol

import trio

from tauraft import errors
from tauraft.facade.cluster import AsyncClient
from tauraft.holds import AsyncHold
from tests.simulator.chaos.dense.scene import Scene, Subject

WHOLE: Final = Fraction(1)
REVIVAL_S: Final = 5.0  # a hold that has stopped passing check() is watched for this long, in case it passes again


class Checkable(Protocol):
    token: int

    def check(self) -> None: ...


def passes(hold: Checkable) -> bool:
    try:
        hold.check()
    except errors.LockLost, errors.StaleClaim, errors.Shutdown:
        return False
    return True


@dataclass(slots=True)
class Reliance:
    """A hold, the share of its resource that it stands for, and the last time at which it passed ``check()``."""

    hold: Checkable
    share: Fraction
    passed_s: float


class HoldSubject(Subject):
    """The base class of subjects whose programs hold something."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._reliances: defaultdict[str, list[Reliance]] = defaultdict(list)
        self._greatest: defaultdict[str, int] = defaultdict(int)
        self.names: list[str] = []  # all that ``contested_name`` has returned
        self._random = scene.fork()

    def contested_name(self) -> str:
        """Return the name for which the programs compete now. It changes, so that a dead holder does not stop them."""
        if (name := self.scene.current("resource", 2)) not in self.names:
            self.names.append(name)
        return name

    def recent_name(self) -> str:
        return self._random.choice(self.names[-4:] or [self.contested_name()])

    def rely_on(self, resource: str, hold: Checkable, share: Fraction = WHOLE) -> Reliance:
        """Record a new hold, and check it against the other holds of ``resource``."""
        self._reliances[resource].append(reliance := Reliance(hold, share, trio.current_time()))
        self._check_exclusion(resource)
        greatest = self._greatest[resource]
        if share == WHOLE and passes(hold):
            self.require(hold.token > greatest, f"{resource} got the token {hold.token} after {greatest}")
        self._greatest[resource] = max(greatest, hold.token)
        self.scene.workload.checks.holds += 1
        return reliance

    def observe(self) -> None:
        for resource, reliances in self._reliances.items():
            if len(reliances) > 1:
                self._check_exclusion(resource)

    def _check_exclusion(self, resource: str) -> None:
        now_s, reliances = trio.current_time(), self._reliances[resource]
        passing = [one for one in reliances if passes(one.hold)]
        tokens = [one.hold.token for one in passing]
        self.require(sum(one.share for one in passing) <= WHOLE, f"the holds {tokens} of {resource} all pass check()")
        for one in passing:
            one.passed_s = now_s
        reliances[:] = [one for one in reliances if now_s - one.passed_s < REVIVAL_S]

    async def work(self, hold: AsyncHold, random: Random) -> None:
        """Keep a hold for a while, and check that the cluster does not end it before its owner knows."""
        await linger(random)
        token = hold.token
        try:
            await hold.verify()
        except errors.LockLost:
            self.require(hold.token != token or not passes(hold), f"{hold} passes check(), but has ended")

    async def require_ended(self, cluster: AsyncClient, hold: Checkable) -> None:
        """Check that neither the process nor the cluster accepts a hold whose end has been confirmed."""
        self.require(not passes(hold), f"the ended hold {hold.token} passes check()")
        try:
            await cluster.fenced(hold.token).put("stale", b"")
        except errors.NotHolder:
            return
        self.require(False, f"a write was accepted with the token {hold.token} of an ended hold")

    async def lose_a_holder(
        self, resource: str, take: Callable[[AsyncClient], Awaitable[Checkable]], waiters: int = 2
    ) -> None:
        """Cut off a holder while others wait. The first waiter must succeed it, without any further request."""
        order: list[int] = []

        async def wait(number: int, task_status: Any) -> None:
            async with self.scene.actor() as waiter:
                task_status.started()
                self.rely_on(resource, await take(waiter.cluster))
                order.append(number)
                await trio.sleep_forever()

        async with self.scene.actor(ttl_s=2) as holder, trio.open_nursery() as nursery:
            self.rely_on(resource, await take(holder.cluster))
            for number in range(waiters):
                await nursery.start(wait, number)
                await trio.sleep(0.5)
            with self.scene.cut_off(holder.name), trio.move_on_after(10):
                await self.scene.world.wait_until(lambda: bool(order))
            self.require(order == [0], f"{resource} lost its holder, and went to the waiters {order} instead of [0]")
            nursery.cancel_scope.cancel()


async def linger(random: Random) -> None:
    """Sleep for a moment, or now and then for longer than a short TTL."""
    await trio.sleep(random.random() * (2 if random.random() < 0.06 else 0.1))


def draw_timeout(random: Random) -> float | None:
    return random.choice((0.05, 0.5, 0.5, 1, 1, None))
