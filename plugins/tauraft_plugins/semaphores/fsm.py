"""The state machine for semaphores, which grant permits first come, first served.

The first use of a semaphore creates its pool with the caller's number of permits. ``Resize`` can change the size later.
Every caller must pass either the original or the current size, and otherwise gets ``Mismatch``.

A request for more permits than are available waits and blocks the requests behind it, so that large requests do not
starve. Permits return to the pool when they are released, when their holder's session ends, or when the caller gave up
before it learned of the grant.

A pool that nobody uses is kept, so that its size is remembered. If there are more than ``MAX_IDLE`` such pools, the
least recently used one is deleted. Unused pools are also evicted when the quota needs their space. Neither happens to a
pool that was resized.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import ClassVar

from tauraft.errors import Mismatch, NotHolder
from tauraft.fsm import FSM, Context, QueryContext, Table, Ticket, answers, applies, withdraws
from tauraft.fsm.history import HistoryRecord, KeepsHistory
from tauraft.fsm.holds import Grant, QueuePosition
from tauraft.fsm.turns import GivenInTurn
from tauraft.fsm.wording import worded
from tauraft.records import dataclass
from tauraft.types import Owner
from tauraft_primitives.semaphores.messages import (
    SEMAPHORES,
    AcquirePermits,
    GiveBackPermits,
    HoldsPermits,
    PermitsInfo,
    PermitsStanding,
    ReleasePermits,
    Resize,
    SemaphoreInfo,
)

MAX_IDLE = 10_000
KEEPS_RESIZED = 7  # below this cluster level, ``MAX_IDLE`` also deletes resized pools


@dataclass(frozen=True, slots=True)
class Pool:
    """The stored state of a semaphore.

    ``made_with`` is its size before any resizing, and ``used`` counts the permits that are held. ``idle_since`` is the
    revision at which it became unused, or 0 while it is in use.
    """

    permits: int
    made_with: int
    used: int = 0
    idle_since: int = 0

    @property
    def is_resized(self) -> bool:
        return self.permits != self.made_with


@dataclass(frozen=True, slots=True)
class Asked:
    ticket: Ticket[Grant]
    owner: Owner
    count: int
    attempt: int


@dataclass(frozen=True, slots=True)
class PermitHold:
    token: int
    session: int
    since_ns: int
    asked: Asked


class Semaphores(GivenInTurn[Asked, PermitHold], KeepsHistory, FSM, name=SEMAPHORES, version=1):
    teardown: ClassVar[int] = 10
    not_free: ClassVar[str] = "the permits are not free"
    pools: Table[str, Pool]
    holds: Table[tuple[str, int], PermitHold]  # (name, token)
    waiters: Table[tuple[str, int], Asked]  # (name, revision)
    tokens: Table[int, str]
    by_session: Table[tuple[int, int], str]  # (session, token) -> name
    idle: Table[int, str]  # ``idle_since`` -> name

    def evictable(self, context: QueryContext) -> Iterator[HistoryRecord]:
        """Yield the unused pools that the next caller would create again with the same size.

        Forgetting a resized pool would undo the resizing, and could admit too many holders. Only its row in ``idle`` is
        evicted, so that later evictions need not skip the pool again.
        """
        for since, name in self.idle.range():
            yield ((self.idle, since),) if self.pools[name].is_resized else ((self.idle, since), (self.pools, name))

    @applies(AcquirePermits, uses_reserve=True)
    def acquire(self, command: AcquirePermits, context: Context) -> Grant | Ticket[Grant]:
        ticket = context.wait(AcquirePermits, line=command.name)
        pool = self.pools.get(command.name)
        if pool is None:
            pool = self.pools[command.name] = Pool(command.permits, command.permits)
        if command.permits not in (pool.permits, pool.made_with):
            raise Mismatch(
                worded(
                    "the semaphore {name!r} exists with {pool_permits} permits, but this call passed {permits}; "
                    "pass the same number, or change it with resize()",
                    name=command.name,
                    pool_permits=pool.permits,
                    permits=command.permits,
                )
            )
        if command.count > pool.permits:
            raise Mismatch(
                worded(
                    "cannot acquire {count} permits, because the semaphore {name!r} has only {pool_permits}",
                    name=command.name,
                    pool_permits=pool.permits,
                    count=command.count,
                )
            )
        owner = replace(command.who, session=ticket.session)
        asked = Asked(ticket, owner, command.count, command.attempt)
        return self._ask(command.name, asked, command.patience, context)

    @withdraws(AcquirePermits)
    def withdraw(self, command: AcquirePermits, ticket: Ticket[Grant], context: Context) -> None:
        self._withdraw(command.name, ticket, context)

    @applies(ReleasePermits, uses_reserve=True)
    def release(self, command: ReleasePermits, context: Context) -> None:
        hold = self.holds.get((command.name, command.token))
        if hold is None or hold.session != context.session:
            raise NotHolder(
                worded(
                    "token {token} holds no permit of the semaphore {name!r}; nothing changed",
                    token=command.token,
                    name=command.name,
                )
            )
        self._free(command.name, hold, context)

    @applies(GiveBackPermits, uses_reserve=True)
    def give_back(self, command: GiveBackPermits, context: Context) -> None:
        self._give_back(command.name, command.attempt, context)

    @applies(Resize, uses_reserve=True)
    def resize(self, command: Resize, context: Context) -> None:
        pool = self.pools.get(command.name)
        if pool is None:
            self._rest(command.name, Pool(command.permits, command.old_permits or command.permits), context)
            return
        if pool.idle_since and pool.idle_since not in self.idle:
            pool = replace(pool, idle_since=0)  # its row in ``idle`` was evicted, so let ``_advance`` add a new one
        self.pools[command.name] = replace(pool, permits=command.permits)
        for key, asked in list(self.waiters.under(command.name)):
            if asked.count > command.permits:
                del self.waiters[key]
                context.answer(
                    asked.ticket,
                    Mismatch(
                        worded(
                            "cannot acquire {asked_count} permits, because the semaphore {name!r} was resized to "
                            "{permits} during the wait",
                            name=command.name,
                            permits=command.permits,
                            asked_count=asked.count,
                        )
                    ),
                )
        self._advance(command.name, context)

    # ---- queries ----

    @answers(PermitsInfo)
    def info(self, query: PermitsInfo) -> SemaphoreInfo | None:
        pool = self.pools.get(query.name)
        if pool is None:
            return None
        holders = tuple(hold.asked.owner for _, hold in self.holds.under(query.name))
        waiters = tuple(asked.owner for _, asked in self.waiters.under(query.name))
        return SemaphoreInfo(query.name, pool.permits, pool.permits - pool.used, holders, waiters)

    @answers(HoldsPermits)
    def holds_it(self, query: HoldsPermits) -> bool:
        return self.tokens.get(query.token) == query.name

    @answers(PermitsStanding)
    def position(self, query: PermitsStanding) -> QueuePosition | None:
        return self._position(query.name, query.session, query.attempt)

    # ---- granting and freeing ----

    def _has_room(self, name: str, asked: Asked) -> bool:
        pool = self.pools[name]
        return pool.used + asked.count <= pool.permits

    def _grant(self, name: str, asked: Asked, context: Context, *, waited: bool = False) -> Grant:
        token = context.new_revision()
        pool = self.pools[name]
        if pool.idle_since:
            self.idle.pop(pool.idle_since, None)  # the row may have been evicted
        self.pools[name] = replace(pool, used=pool.used + asked.count, idle_since=0)
        self._keep(name, PermitHold(token, asked.ticket.session, context.wall_ns, asked))
        return Grant((token,), waited)

    def _was_freed(self, name: str, hold: PermitHold) -> None:
        pool = self.pools[name]
        self.pools[name] = replace(pool, used=pool.used - hold.asked.count)

    def _has_advanced(self, name: str, context: Context) -> None:
        pool = self.pools[name]
        if pool.used == 0 and not pool.idle_since:
            self._rest(name, pool, context)

    def _rest(self, name: str, pool: Pool, context: Context) -> None:
        since = context.new_revision()
        self.pools[name] = replace(pool, idle_since=since)
        self.idle[since] = name
        if len(self.idle) > MAX_IDLE:
            oldest, forgotten = next(iter(self.idle.items()))
            del self.idle[oldest]
            if context.level < KEEPS_RESIZED or not self.pools[forgotten].is_resized:
                del self.pools[forgotten]
