"""Provides the callers that compete for one lock, and that keep holding it through faults and idle spells.

Programs hold it through the product's lock handle, with and without a TTL of its own. A caller without a connection,
such as an HTTP client, holds it in a detached session, and retries each request by its id at any program that is up.
``checkers.exclusion.OneChecks`` verifies that no two of them ever pass ``check()`` at the same instant, and that a
resource which checks fencing tokens refuses the late write of a program that has lost the lock.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import trio

from tauraft import errors
from tauraft.client.renewals import margin_ns
from tauraft.facade.cluster import AsyncClient
from tauraft.facade.delegate import Delegate
from tauraft.fsm import Command
from tauraft.holds import AsyncHold
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import levels
from tauraft.simulator.clock import SimulatedClock
from tauraft.simulator.world import CLOCK_RATES
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.locks.messages import Acquire, Release
from tests.simulator.chaos.programs import SESSION_TTLS_S
from tests.simulator.chaos.workload import Workload

LOCK: Final = "guarded"


async def hold_the_lock(workload: Workload, cluster: AsyncClient, random: Random) -> None:
    """Acquire the lock again and again, and hold it for a moment, for seconds, or through a whole idle spell."""
    while not workload.is_over:
        ttl, renews = random.choice(((None, True), (None, True), (2.0, True), (10.0, True), (3.0, False)))
        try:
            hold = await cluster.lock(LOCK, ttl=ttl, renew=renews).acquire(timeout=random.choice((2, 20, 20)))
        except errors.TauraftError:
            await trio.sleep(0.2)
            continue
        workload.checks.acquired(hold.token, partial(_passes_check, hold))
        workload.checks.write(hold.token)
        until_s = trio.current_time() + random.choice((0.1, 2, 15)) * random.random()
        while _passes_check(hold) and not workload.is_over and (workload.is_idle or trio.current_time() < until_s):
            await trio.sleep(2 if workload.is_idle else 0.3)
            workload.checks.write(hold.token)  # if the program was paused meanwhile, this write may be stale
        with suppress(errors.TauraftError):
            await hold.release()
        await trio.sleep(random.uniform(0, workload.think_s))


def leave_a_holder_behind(workload: Workload, token: int) -> None:
    """Stand in for a program that gets the lock now and is cut off, so that it relies on the lock for its whole TTL."""
    ttl_ns = max(SESSION_TTLS_S) * SECOND_NS
    until_s = trio.current_time() + (ttl_ns - margin_ns(ttl_ns)) / SECOND_NS
    # A killed program may still have the old cluster's lock, so the stand-in competes only with later holders.
    checks, earlier = workload.checks, workload.checks.holds + 1
    checks.acquired(token, lambda: checks.holds > earlier and trio.current_time() < until_s)


def _passes_check(hold: AsyncHold) -> bool:
    try:
        hold.check()
    except errors.LockLost:
        return False
    return True


class DetachedCaller:
    """Holds the lock in a detached session, and adds to a counter, which shows whether a retry took effect twice."""

    def __init__(self, workload: Workload, random: Random) -> None:
        self._workload, self._random = workload, random
        self._clock = SimulatedClock(random.uniform(*CLOCK_RATES))
        self._ids = (f"{random.getrandbits(32)}/{number}" for number in count())
        self._deadlines_ns: dict[str, int] = {}  # by the credential of each session
        self._token = 0  # of the lock, while this caller relies on it

    async def use_one_session(self) -> None:
        leader = self._workload.world.leader
        if leader is None or leader.replica is None or leader.replica.machine.state.level < levels.DELEGATES:
            await trio.sleep(0.5)
            return
        ttl_s, key = self._random.choice((5, 20)), self._random.randbytes(16)
        with suppress(errors.TauraftError):
            opened = await self._retry(lambda gateway: gateway.open_session(ttl_s, retry_key=key))
            while not self._workload.is_over:
                await self._take_turn(opened.credential)
        await trio.sleep(0.2)

    async def _take_turn(self, session: str) -> None:
        await self._keep_alive(session)
        await self._add()
        try:
            token = (await self._submit(Acquire(LOCK), session, wait=2)).token
        except errors.WaitTimeout:
            return
        self._token = token
        self._workload.checks.acquired(
            token, lambda: self._token == token and self._clock.boottime_ns() < self._deadlines_ns[session]
        )
        for _ in range(self._random.randrange(4)):
            await trio.sleep(self._random.uniform(0, 1.5))
            await self._keep_alive(session)
        self._token = 0
        await self._submit(Release(LOCK, token), session)

    async def _keep_alive(self, session: str) -> None:
        sent_ns = self._clock.boottime_ns()
        try:
            ttl_ns = int((await self._retry(lambda gateway: gateway.keep_alive(session))).ttl * SECOND_NS)
        except errors.SessionLost:
            is_revoked = int(session.partition(".")[0]) in self._workload.revoked
            if self._clock.boottime_ns() < self._deadlines_ns.get(session, 0) and not is_revoked:
                raise AssertionError("the cluster ended a detached session before its caller's deadline") from None
            raise
        self._deadlines_ns[session] = sent_ns + ttl_ns - margin_ns(ttl_ns)

    async def _add(self) -> None:
        amount = self._random.randrange(1, 1 << 30)

        async def add() -> Any:
            try:
                return await self._submit(Add("counter-0", amount), None)
            except errors.TauraftError as error:
                raise errors.Unavailable("an earlier attempt may have taken effect", outcome="unknown") from error

        await self._workload.note("detached", "add", "counter-0", amount, add(), int)

    async def _submit(self, command: Command[Any], session: str | None, wait: float = 0.0) -> Any:
        request_id = next(self._ids)
        return await self._retry(
            lambda gateway: gateway.submit(command, session=session, request_id=request_id, wait=wait)
        )

    async def _retry(self, request: Callable[[Delegate], Awaitable[Any]]) -> Any:
        """Send a request through one program after another, often impatiently, until it gets a definite answer."""
        while not self._workload.is_over:
            gateways = [program.cluster for program in self._workload.programs if program.cluster is not None]
            with trio.move_on_after(self._random.choice((0.003, 0.05, 3, 3))):
                try:
                    if gateways:
                        return await request(Delegate(self._random.choice(gateways), "web", Rank.CLIENT))
                except errors.SessionLost:
                    raise
                except errors.Unavailable, errors.Shutdown:
                    pass
                await trio.sleep(0.2)
        raise errors.Unavailable("the run is over", outcome="unknown")
