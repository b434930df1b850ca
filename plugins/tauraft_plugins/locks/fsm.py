"""The state machine for distributed locks.

A lock is free, held, or in its ``lock_delay`` after a hold was lost. A request waits in the queue of each lock that it
wants, ordered by priority and then by arrival. The command that frees a lock also grants it to the first request, so a
handover takes one commit. Each hold has a fencing token that is greater than all earlier ones.

A request for several locks is granted when all of them are free and it is first in all their queues. Until then it
holds none of them. To keep such a request from starving, a free lock is *reserved* for it while it is first in that
lock's queue.

A hold ends when it is released, when its ttl or session expires, or when the caller gives up before learning of the
grant. The hold counts as *lost* if its ttl or its session expired, or if it was broken.

An operator's ``Break`` invalidates the token at once and notifies the holder (``AwaitRecall``). The ttl can no longer
be renewed. The lock is free when the holder releases it, or when its ttl or session expires (SAFETY 46). A
``Break`` during the ``lock_delay`` ends the delay (SAFETY 72).

Deadlock detection (``deadlock.py``) runs whenever a request starts to wait, or what it waits for changes. It looks for
a cycle of requests that wait for each other's locks:

- If all locks in the cycle are held, the most recent request is refused, with an error that names the locks.
- If a lock in the cycle is only reserved, the reservation can be overridden. Suppose that A has reserved lock x and
  waits for lock y, while B holds y and waits for x. A cannot proceed anyway, so B gets x, and nobody is refused. If B
  also waits for a lock that is not free, the most recent request is refused instead.
- If a lock has a ttl that is not being renewed, it will become free by itself, so waiting for it is no deadlock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from hashlib import blake2b
from heapq import merge
from itertools import chain, islice, takewhile
from typing import ClassVar

from tauraft.errors import Deadlock, NotHolder
from tauraft.fsm import FSM, Context, QueryContext, Table, Ticket, answers, applies, session_ended, withdraws
from tauraft.fsm.history import HistoryRecord, KeepsHistory
from tauraft.fsm.holds import MAX_PRIORITY, Grant, IssuesTokens, QueuePosition, WouldWait, portion
from tauraft.fsm.wording import worded
from tauraft.types import NOBODY, Owner, Sample, instant
from tauraft_plugins.locks.deadlock import Edge, find_cycle
from tauraft_primitives.locks.messages import (
    ENDS_DELAYS,
    LOCKS,
    NO_HOLDER,
    Acquire,
    AcquireAll,
    AskStanding,
    AwaitEnd,
    AwaitRecall,
    Break,
    DelayEnds,
    ExplainLock,
    GiveBack,
    Hold,
    HoldEnds,
    Holds,
    HoldsEnd,
    Info,
    ListLocks,
    LockBreak,
    LockExplained,
    LockInfo,
    LostHold,
    Release,
    Renew,
    RenewAll,
    Request,
    WaitExplained,
)

NANOSECONDS = 1_000_000_000
# After a party (task or thread) is granted a lock, this many of its other waits are checked for deadlocks.
MAX_OTHER_WAITS = 16
SETTLES_ON_ARRIVAL = 4  # from this cluster level on, a new request may take a free lock that another has reserved
SEARCHES_QUEUE = 4  # from this cluster level on, ``AskStanding`` also looks for a request in the lock's queue
DELAYS_BREAKS = 5  # from this cluster level on, the ``lock_delay`` also follows a hold that was broken
INDEXES_BROKEN = 5  # from this cluster level on, a break fills ``broken_holds``
MAX_MEASURED = 256  # how many of the first requests are searched for the longest wait
MAX_BREAKS = 1_000  # how many recent breaks are kept here; older ones are in the history


class Locks(IssuesTokens, KeepsHistory, FSM, name=LOCKS, version=1):
    teardown: ClassVar[int] = 10
    holds: Table[str, Hold]
    requests: Table[int, Request]  # the waiting requests, by the revision of their command
    queues: Table[tuple[str, int, int], None]  # (name, -priority, revision)
    waits: Table[tuple[int, int, int], None]  # (session, party, revision)
    cooling: Table[str, int]  # name -> the cluster time at which its ``lock_delay`` ends
    tokens: Table[int, str]  # the token of each current hold -> name
    by_session: Table[tuple[int, str], int]  # (session, name) -> token
    watchers: Table[tuple[int, int], Ticket[None]]  # (token, revision): callers waiting for that hold to end
    listeners: Table[int, Ticket[tuple[int, ...]]]  # by session: answered when one of its locks is broken
    breaks: Table[str, LockBreak]  # the latest break of each lock
    broken: Table[int, str]  # the names in ``breaks``, by the revision of the break
    lost_holds: Table[str, LostHold]  # for each name in ``cooling``, unless its delay began below level 4
    broken_holds: Table[tuple[int, str], int]  # the rows of ``by_session`` whose holds are broken
    broken_indexed: Table[None, bool]  # has a row while ``broken_holds`` is in use, until no lock is held
    added_at_level: ClassVar[Mapping[str, int]] = {
        "lost_holds": ENDS_DELAYS,
        "broken_holds": INDEXES_BROKEN,
        "broken_indexed": INDEXES_BROKEN,
    }
    sql_views: ClassVar[Mapping[str, str]] = {"locks": "SELECT key AS name, token, session FROM tauraft_locks_holds"}

    # ---- acquiring ----

    @applies(Acquire, uses_reserve=True)
    def acquire(self, command: Acquire, context: Context) -> Grant | Ticket[Grant]:
        ticket = context.wait(Acquire, line=command.name)
        request = Request(
            ticket, replace(command.who, session=ticket.session), (command.name,), command.party, command.attempt, command.priority,
            context.wall_ns, command.patience is not None, _ns(command.ttl), command.renews,
            _ns(command.lock_delay) or 0, command.reason,
        )  # fmt: skip
        return self._ask(request, command.patience == 0, context)

    @applies(AcquireAll, uses_reserve=True)
    def acquire_all(self, command: AcquireAll, context: Context) -> Grant | Ticket[Grant]:
        ticket = context.wait(AcquireAll, line="\0".join(sorted(command.names)))
        request = Request(
            ticket, replace(command.who, session=ticket.session), command.names, command.party, command.attempt, 0,
            context.wall_ns, command.patience is not None, _ns(command.ttl), command.renews, 0, None,
        )  # fmt: skip
        return self._ask(request, command.patience == 0, context)

    @withdraws(Acquire)
    def withdraw(self, command: Acquire, ticket: Ticket[Grant], context: Context) -> None:
        self._withdraw((command.name,), ticket, context)

    @withdraws(AcquireAll)
    def withdraw_all(self, command: AcquireAll, ticket: Ticket[Grant], context: Context) -> None:
        self._withdraw(command.names, ticket, context)

    # ---- releasing, renewing and breaking ----

    @applies(Release, uses_reserve=True)
    def release(self, command: Release, context: Context) -> None:
        self._free(command.name, self._held_by(command.name, command.token, context), context)

    @applies(GiveBack, uses_reserve=True)
    def give_back(self, command: GiveBack, context: Context) -> None:
        for name in command.names:
            hold = self.holds.get(name)
            if hold is not None and (hold.session, hold.request.attempt) == (context.session, command.attempt):
                self._free(name, hold, context)

    @applies(Renew, uses_reserve=True)
    def renew(self, command: Renew, context: Context) -> None:
        expires_ns = self._restart_ttl(command.name, command.token, context)
        if expires_ns is not None:
            context.schedule(f"hold/{command.name}", expires_ns, HoldEnds(command.name, command.token))

    @applies(RenewAll, uses_reserve=True)
    def renew_all(self, command: RenewAll, context: Context) -> None:
        """Renew the locks with one timer for each deadline, because timers are most of a renewal's cost (SAFETY 98)."""
        by_deadline: dict[int, list[int]] = {}
        for token, name in sorted(zip(command.tokens, command.names, strict=True)):
            expires_ns = self._restart_ttl(name, token, context)
            if expires_ns is not None:
                context.cancel(f"hold/{name}")
                by_deadline.setdefault(expires_ns, []).append(token)
        for expires_ns, tokens in by_deadline.items():
            key = blake2b(str(tokens).encode(), digest_size=16).hexdigest()
            context.schedule(f"holds/{key}", expires_ns, HoldsEnd(tuple(tokens), expires_ns))

    def _restart_ttl(self, name: str, token: int, context: Context) -> int | None:
        """Store and return the hold's new deadline, or return None if it has no ttl. The caller sets the timer."""
        hold = self._held_by(name, token, context)
        if hold.is_broken:
            raise NotHolder(
                worded(t"the lock {name!r} was broken (forcibly released), so token {token} no longer holds it")
            )
        if hold.request.ttl_ns is None:
            return None
        expires_ns = context.now_ns + hold.request.ttl_ns
        self.holds[name] = Hold(token, hold.session, hold.since_ns, context.wall_ns, expires_ns, hold.request)
        return expires_ns

    @applies(Break, uses_reserve=True)
    def break_(self, command: Break, context: Context) -> int | None:
        hold = self.holds.get(command.name)
        if hold is None:
            may_end_delay = context.level >= ENDS_DELAYS and command.token in (None, NO_HOLDER)
            return self._break_delay(command, context) if may_end_delay and command.name in self.cooling else None
        if command.token not in (None, hold.token):
            raise NotHolder(
                worded(
                    t"the lock {command.name!r} was not broken, because it now has another holder, with token "
                    t"{hold.token}"
                )
            )
        if hold.is_broken:
            return hold.token
        self._record_break(command, hold.request.owner, hold.token, context)
        self.holds[command.name] = replace(hold, is_broken=True)
        if context.level >= INDEXES_BROKEN:
            self._index_broken(command.name)
        listener = self.listeners.pop(hold.session, None)
        if listener is not None:
            context.answer(listener, self._broken_of(hold.session))
        return hold.token

    def _index_broken(self, name: str) -> None:
        """Add a hold to ``broken_holds``. The first call also adds those that were broken at a lower level."""
        for one in (name,) if self.broken_indexed else self.holds:
            hold = self.holds[one]
            if hold.is_broken:
                self.broken_holds[hold.session, one] = hold.token
        self.broken_indexed[None] = True

    def _break_delay(self, command: Break, context: Context) -> int:
        lost = self.lost_holds.get(command.name) or LostHold(NOBODY, NO_HOLDER, 0)
        self._record_break(command, lost.owner, lost.token, context)
        context.cancel(f"delay/{command.name}")
        self.delay_ends(DelayEnds(command.name), context)
        return lost.token

    def _record_break(self, command: Break, holder: Owner, token: int, context: Context) -> None:
        by = replace(command.who, session=context.session or 0)
        at = instant(context.wall_ns)
        self.breaks[command.name] = LockBreak(by, at, command.reason, holder, token)
        self.broken[context.revision] = command.name
        if len(self.broken) > MAX_BREAKS:
            oldest, name = next(iter(self.broken.items()))
            del self.broken[oldest]
            if name not in self.broken.values():
                del self.breaks[name]

    @applies(AwaitRecall, uses_reserve=True)
    def await_recall(self, command: AwaitRecall, context: Context) -> Ticket[tuple[int, ...]] | tuple[int, ...]:
        ticket = context.wait(AwaitRecall)
        broken = self._broken_of(ticket.session)
        if not set(broken) <= set(command.known):
            return broken
        earlier = self.listeners.pop(ticket.session, None)
        if earlier is not None:
            context.answer(earlier, broken)
        self.listeners[ticket.session] = ticket
        return ticket

    @withdraws(AwaitRecall)
    def withdraw_await_recall(self, command: AwaitRecall, ticket: Ticket[tuple[int, ...]], context: Context) -> None:
        if self.listeners.get(ticket.session) == ticket:
            del self.listeners[ticket.session]

    @applies(AwaitEnd, uses_reserve=True)
    def await_end(self, command: AwaitEnd, context: Context) -> Ticket[None] | None:
        if self.tokens.get(command.token) != command.name:
            return None
        ticket = self.watchers[command.token, context.revision] = context.wait(AwaitEnd)
        return ticket

    @withdraws(AwaitEnd)
    def withdraw_await_end(self, command: AwaitEnd, ticket: Ticket[None], context: Context) -> None:
        self.watchers.pop((command.token, ticket.revision), None)

    @applies(HoldEnds)
    def hold_ends(self, command: HoldEnds, context: Context) -> None:
        hold = self.holds.get(command.name)
        if hold is not None and hold.token == command.token:
            self._free(command.name, hold, context, lost=True)

    @applies(HoldsEnd)
    def holds_end(self, command: HoldsEnd, context: Context) -> None:
        for token in command.tokens:
            name = self.tokens.get(token)
            if name is not None and self.holds[name].expires_ns == command.expires_ns:
                self._free(name, self.holds[name], context, lost=True)

    @applies(DelayEnds)
    def delay_ends(self, command: DelayEnds, context: Context) -> None:
        self.cooling.pop(command.name, None)
        self.lost_holds.pop(command.name, None)
        self._settle(context, command.name)

    @session_ended
    def give_all_back(self, session: int, context: Context) -> bool:
        held, has_more = portion(self.by_session.under(session), context)
        for (_, name), _ in held:
            self._free(name, self.holds[name], context, lost=True)
        return has_more

    # ---- queries ----

    def evictable(self, context: QueryContext) -> Iterator[HistoryRecord]:
        """Yield the records of breaks, except while the broken hold lasts, because a caller may be waiting for its end."""
        latest = {name: revision for revision, name in self.broken.range()}  # at most ``MAX_BREAKS``
        for revision, name in self.broken.range():
            if revision != latest[name]:
                yield ((self.broken, revision),)
            elif self.breaks[name].token not in self.tokens:
                yield (self.broken, revision), (self.breaks, name)

    def is_held(self, token: int) -> bool:
        """Return whether this fencing token belongs to a current hold that has not been broken."""
        name = self.tokens.get(token)
        return name is not None and not self.holds[name].is_broken

    @answers(Info)
    def info(self, query: Info, context: QueryContext) -> LockInfo:
        hold = self.holds.get(query.name)
        waiters = tuple(request.owner for request in self._waiting(query.name))
        last = self.breaks.get(query.name)
        if hold is None:
            info = LockInfo(query.name, None, None, None, None, waiters, last)
            ends_ns = self.cooling.get(query.name) if query.with_delays else None
            if ends_ns is None:
                return info
            if (lost := self.lost_holds.get(query.name)) is None:
                return replace(info, delayed_until=instant(context.wall_ns + ends_ns - context.now_ns))
            return replace(info, delayed_until=instant(lost.until_ns), lost_by=lost.owner)
        request = hold.request
        return LockInfo(query.name, request.owner, hold.token, request.reason, instant(hold.since_ns), waiters, last)

    @answers(ListLocks)
    def list_locks(self, query: ListLocks, context: QueryContext) -> tuple[LockInfo, ...]:
        low = max(query.prefix, query.after + "\0" if query.after else "")
        delayed = self.cooling.range(low) if query.with_delays else ()
        names = merge((name for name, _ in self.holds.range(low)), (name for name, _ in delayed))
        listed = zip(takewhile(lambda name: name.startswith(query.prefix), names), range(query.limit), strict=False)
        return tuple(self.info(Info(name, query.with_delays), context) for name, _ in listed)

    @answers(Holds)
    def holds_it(self, query: Holds) -> bool:
        return self.tokens.get(query.token) == query.name and self.is_held(query.token)

    @answers(AskStanding)
    def position(self, query: AskStanding, context: QueryContext) -> QueuePosition | None:
        for revision in self._search_order(query, context):
            request = self.requests[revision]
            if (request.ticket.session, request.attempt) == (query.session, query.attempt):
                hold = self.holds.get(query.name)
                place = (query.name, -request.priority, revision)
                ahead = self.queues.count((query.name, -MAX_PRIORITY, 0), place)
                if hold is None:
                    is_delayed = query.name in self.cooling and context.level >= ENDS_DELAYS
                    reason = "in its lock_delay, because its last holder lost it" if is_delayed else None
                    return QueuePosition(None, reason, None, ahead)
                return QueuePosition(hold.request.owner, hold.request.reason, instant(hold.since_ns), ahead)
        return None

    def _search_order(self, query: AskStanding, context: QueryContext) -> Iterator[int]:
        """Yield the ids of requests, taking turns between the session's waits and the lock's queue.

        The wanted request is in both, so the search ends with the shorter one. A transaction may contain the query, so
        below level 4 only the session's waits are searched: two of them could have the same attempt number.
        """
        waits = (revision for (_, _, revision), _ in self.waits.under(query.session))
        if context.level < SEARCHES_QUEUE:
            return waits
        queued = (revision for (_, _, revision), _ in self.queues.under(query.name))
        return chain.from_iterable(zip(waits, queued, strict=False))

    @answers(ExplainLock)
    def explain(self, query: ExplainLock, context: QueryContext) -> LockExplained:
        waits = tuple(
            WaitExplained(request.owner, instant(request.asked_ns), request.priority, request.reason, request.names)
            for request in self._waiting(query.name)
        )
        cooling, info = query.name in self.cooling, self.info(Info(query.name, query.with_delays), context)
        hold = self.holds.get(query.name)
        if hold is None:
            if cooling:
                ends = worded(t"it is unavailable during its lock_delay, because its last holder lost it")
            elif waits:
                ends = worded(t"it is reserved for the first waiter, who also needs locks that are not free")
            else:
                ends = "nobody holds it"
            return LockExplained(info, None, None, None, 0.0, cooling, ends, waits)
        request = hold.request
        ways = ["its release", "the end of its session", "`tauraft lock break`"]
        expires = None
        if request.ttl_ns is not None:
            expires = instant(hold.renewed_ns + request.ttl_ns)
            ways.insert(1, "its ttl, unless it is renewed before" if request.renews else "its ttl")
        ends = "ended by " + ", ".join(ways[:-1]) + f" or {ways[-1]}"
        if hold.is_broken:
            ends = worded(
                t"it was broken, and the next waiter gets it when the holder releases it or its ttl or session ends"
            )
        return LockExplained(
            info,
            None if request.ttl_ns is None else request.ttl_ns / NANOSECONDS,
            None if request.ttl_ns is None else instant(hold.renewed_ns),
            expires,
            request.delay_ns / NANOSECONDS,
            cooling,
            ends,
            waits,
        )

    def measurements(self, context: QueryContext) -> Iterator[Sample]:
        # The first request need not be the oldest, because a new poll of an HTTP caller takes the place of its last one.
        asked_ns = [request.asked_ns for _, request in islice(self.requests.range(), MAX_MEASURED)]
        waited_ns = context.wall_ns - min([context.wall_ns, *asked_ns])
        yield Sample("tauraft_locks_held", "gauge", float(len(self.holds)))
        yield Sample("tauraft_lock_waiters", "gauge", float(len(self.requests)))
        yield Sample("tauraft_lock_wait_seconds", "gauge", waited_ns / NANOSECONDS)

    # ---- queueing, granting and freeing ----

    def _ask(self, request: Request, is_a_try: bool, context: Context) -> Grant | Ticket[Grant]:
        names = request.names
        if self._are_free(names) and (not self.queues or all(self._head(name) is None for name in names)):
            return self._grant(request, context)
        if is_a_try:
            raise WouldWait("would-wait", worded(t"the lock is not available, and this call does not wait"))
        revision = request.ticket.revision
        self.requests[revision] = request
        for name in request.names:
            self.queues[name, -request.priority, revision] = None
        self.waits[request.ticket.session, request.party, revision] = None
        # A request that goes to the front, by its priority or by a kept place, may find a lock that is only reserved.
        self._settle(context, *(names if context.level >= SETTLES_ON_ARRIVAL else ()), revision)
        return request.ticket

    def _grant(self, request: Request, context: Context, *, waited: bool = False) -> Grant:
        tokens = []
        session = request.ticket.session
        expires_ns = None if request.ttl_ns is None else context.now_ns + request.ttl_ns
        for name in request.names:
            token = context.new_revision()
            self.holds[name] = Hold(token, session, context.wall_ns, context.wall_ns, expires_ns, request)
            self.tokens[token] = name
            self.by_session[session, name] = token
            if expires_ns is not None:
                context.schedule(f"hold/{name}", expires_ns, HoldEnds(name, token))
            tokens.append(token)
        return Grant(tuple(tokens), waited)

    def _dequeue(self, revision: int) -> Request:
        request = self.requests.pop(revision)
        for name in request.names:
            del self.queues[name, -request.priority, revision]
        del self.waits[request.ticket.session, request.party, revision]
        return request

    def _withdraw(self, names: tuple[str, ...], ticket: Ticket[Grant], context: Context) -> None:
        waiting = self.requests.get(ticket.revision)
        if waiting is not None and waiting.ticket == ticket:
            self._dequeue(ticket.revision)
            self._settle(context, *names)
            return
        for name in names:
            hold = self.holds.get(name)
            if hold is not None and (hold.session, hold.request.ticket.sequence) == (ticket.session, ticket.sequence):
                # If the session was lost, the caller may already have been using the lock, so treat the hold as lost.
                self._free(name, hold, context, lost=context.session is None)

    def _free(self, name: str, hold: Hold, context: Context, *, lost: bool = False) -> None:
        del self.holds[name]
        del self.tokens[hold.token]
        del self.by_session[hold.session, name]
        if hold.is_broken:
            self.broken_holds.pop((hold.session, name), None)
        if self.broken_indexed and not self.holds:
            del self.broken_indexed[None]
        if hold.expires_ns is not None:
            context.cancel(f"hold/{name}")
        for key, ticket in list(self.watchers.under(hold.token)):
            del self.watchers[key]
            context.answer(ticket, None)
        if hold.request.delay_ns and (lost or (hold.is_broken and context.level >= DELAYS_BREAKS)):
            until = context.now_ns + hold.request.delay_ns
            self.cooling[name] = until
            if context.level >= ENDS_DELAYS:
                self.lost_holds[name] = LostHold(
                    hold.request.owner, hold.token, context.wall_ns + hold.request.delay_ns
                )
            context.schedule(f"delay/{name}", until, DelayEnds(name))
        elif self.queues:
            self._settle(context, name)

    # ---- handovers and deadlock detection ----

    def _settle(self, context: Context, *changed: str | int) -> None:
        """Grant locks and resolve deadlocks after a change.

        In ``changed``, a str is the name of a lock that may now be granted. An int is the id (revision) of a waiting
        request that may now be deadlocked.

        One grant can lead to further grants, which are queued to avoid deep recursion.
        """
        to_do = deque(changed)
        while to_do:
            item = to_do.popleft()
            if isinstance(item, str):
                self._advance(item, to_do, context)
            else:
                self._untangle(item, to_do, context)

    def _advance(self, name: str, to_do: deque[str | int], context: Context) -> None:
        """Grant the first request in the queue of the lock ``name``, if it can have all the locks that it wants."""
        first = self._head(name) if self._are_free((name,)) else None
        if first is None:
            return
        names = self.requests[first].names
        if self._are_free(names) and all(self._head(other) == first for other in names):
            self._grant_waiting(first, to_do, context)
        else:
            to_do.append(first)

    def _untangle(self, revision: int, to_do: deque[str | int], context: Context) -> None:
        """Resolve every deadlock cycle that this request is part of."""
        while revision in self.requests:
            cycle = find_cycle(revision, self._edges)
            if cycle is None:
                return
            let_past = [
                edge.waiter for edge in cycle if edge.is_reserved and self._are_free(self.requests[edge.waiter].names)
            ]
            if let_past:
                self._grant_waiting(min(let_past), to_do, context)
            else:
                self._refuse(max(edge.waiter for edge in cycle), tuple(edge.via for edge in cycle), to_do, context)

    def _grant_waiting(self, revision: int, to_do: deque[str | int], context: Context) -> None:
        request = self._dequeue(revision)
        context.answer(request.ticket, self._grant(request, context, waited=True))
        # The party that got the lock may be waiting for other locks too. Others now wait for this party, so check its
        # other requests for new cycles.
        others = self.waits.under(request.ticket.session, request.party)
        to_do.extend(other for ((_, _, other), _), _ in zip(others, range(MAX_OTHER_WAITS), strict=False))

    def _refuse(self, revision: int, cycle: tuple[str, ...], to_do: deque[str | int], context: Context) -> None:
        request = self._dequeue(revision)
        context.answer(
            request.ticket,
            Deadlock(
                worded(
                    t"deadlock: the holders of the locks {', '.join(map(repr, cycle))} are waiting for each other. "
                    t"This was the most recent wait, so it was cancelled; release the locks that you hold, and try "
                    t"again"
                ),
                cycle=cycle,
            ),
        )
        to_do.extend(request.names)

    def _edges(self, revision: int) -> Iterator[Edge]:
        request = self.requests[revision]
        for name in request.names:
            hold = self.holds.get(name)
            if hold is not None:
                holder = hold.session, hold.request.party
                is_own = holder == (request.ticket.session, request.party)
                if not hold.request.lasts or (is_own and request.is_bounded):
                    continue
                for (_, _, blocker), _ in self.waits.under(*holder):
                    yield Edge(revision, blocker, name)
            elif name not in self.cooling:
                first = self._head(name)
                if first is not None and first != revision:
                    yield Edge(revision, first, name, is_reserved=True)

    # ---- helpers ----

    def _are_free(self, names: tuple[str, ...]) -> bool:
        return not any(name in self.holds or name in self.cooling for name in names)

    def _head(self, name: str) -> int | None:
        for (_, _, revision), _ in self.queues.under(name):
            return revision
        return None

    def _waiting(self, name: str) -> list[Request]:
        return [self.requests[revision] for (_, _, revision), _ in self.queues.under(name)]

    def _broken_of(self, session: int) -> tuple[int, ...]:
        mine = (self.broken_holds if self.broken_indexed else self.by_session).under(session)
        return tuple(token for (_, name), token in mine if self.holds[name].is_broken)

    def _held_by(self, name: str, token: int, context: Context) -> Hold:
        hold = self.holds.get(name)
        if hold is None or (hold.token, hold.session) != (token, context.session):
            raise NotHolder(
                worded(t"token {token} does not hold the lock {name!r}, which was released or lost; nothing changed")
            )
        return hold


def _ns(seconds: float | None) -> int | None:
    return None if seconds is None else int(seconds * NANOSECONDS)
