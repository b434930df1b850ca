"""Defines the JSON API's routes for queues.

A claim is identified by its token alone, so the paths under `/claims` contain no queue name.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tauraft.errors import Refused, StaleClaim, TauraftError, WaitTimeout
from tauraft.http import Call, Int32, route
from tauraft_primitives.queues.messages import (
    Ack,
    Bury,
    Enqueue,
    Enqueued,
    Extend,
    ItemInfo,
    ItemStatus,
    Nack,
    Peek,
    Purge,
    ReadStats,
    Redrive,
    Swept,
    TakeItems,
    TimeLeft,
)

TIME_LEFT_TIMEOUT_S: Final = 1.0  # short, because the claims run out while the response waits


@dataclass(frozen=True, slots=True)
class Claim:
    token: int
    id: str
    body: bytes
    headers: Mapping[str, str]
    group: str | None
    attempts: Int32
    expires_in: float | None = None


@dataclass(frozen=True, slots=True)
class Claims:
    claims: tuple[Claim, ...]


@dataclass(frozen=True, slots=True)
class Queue:
    ready: Int32
    delayed: Int32
    claimed: Int32
    dead: Int32
    oldest_age: float | None


@dataclass(frozen=True, slots=True)
class ItemChanged:
    previous_state: ItemStatus


@route("POST", "/queues/{queue}/items")
async def put_item(
    call: Call,
    queue: str,
    body: bytes,
    id: str | None = None,
    priority: Int32 = 0,
    delay: float = 0.0,
    group: str | None = None,
    dedupe_for: float | None = None,
    ttl: float | None = None,
    headers: Mapping[str, str] | None = None,
    at: datetime | None = None,
) -> Enqueued:
    """Add an item to a queue.

    If an item with this `id` is waiting or claimed, nothing is added, and `duplicate` is true. A dead letter with this
    `id` is replaced. If it was buried, or the queue allows only one attempt, the answer is the error `dead-letter`.

    The other options work as in `cluster.queue(name).put()` in tauraft's Python API. `delay`, `dedupe_for` and `ttl`
    are in seconds. In place of `delay`, `at` gives the time from which the item can be claimed, with a UTC offset.
    """
    return await call.submit(Enqueue(queue, body, id, delay, priority, group, dedupe_for, ttl, headers or {}, at=at))


@route("POST", "/queues/{queue}/claim", needs_session=True, waits=True, proxy_wait=15.0)
async def claim_items(
    call: Call, queue: str, n: Int32 = 1, visibility: float = 30.0, groups: tuple[str, ...] | None = None
) -> Claims:
    """Claim up to `n` items (1 by default). `claims` is empty if none is ready within `wait` seconds.

    Acknowledge each item within `visibility` seconds (30 by default). If that time passes or the session ends first,
    the item is delivered again.

    Each claim has `expires_in`: the seconds that were left of it when this response was prepared, also for a retry.
    The value is 0 if the claim has ended, and null if the cluster could not be asked.
    """
    try:
        taken = await call.wait_for(TakeItems(queue, visibility, n, groups, wait=True))
    except WaitTimeout:
        taken = ()
    timed = zip(taken, await _time_left(call, queue, tuple(one.token for one in taken)), strict=True)
    return Claims(
        tuple(Claim(one.token, one.id, one.body, one.headers, one.group, one.attempts, left) for one, left in timed)
    )


async def _time_left(call: Call, queue: str, tokens: tuple[int, ...]) -> Sequence[float | None]:
    """Ask the cluster, because a retry gets a stored answer whose claims may be minutes old (SAFETY 76)."""
    if tokens:
        # The items are claimed by now, so an error must not keep their tokens from the caller.
        with suppress(TauraftError):
            return await call.query(TimeLeft(queue, tokens), timeout=TIME_LEFT_TIMEOUT_S)
    return [None] * len(tokens)


@route("GET", "/queues/{queue}")
async def get_queue(call: Call, queue: str) -> Queue:
    """Count a queue's ready, delayed, claimed and dead-lettered items. `oldest_age` is in seconds."""
    stats = await call.query(ReadStats(queue))
    return Queue(stats.ready, stats.delayed, stats.claimed, stats.dead, stats.oldest_age)


@route("GET", "/queues/{queue}/items/{id}")
async def get_item(call: Call, queue: str, id: str) -> ItemInfo:
    """Show one item in any state, without claiming it."""
    found = await call.query(Peek(queue, id))
    if found is None or found.info is None:
        raise _unknown(queue, id)
    return found.info


@route("DELETE", "/queues/{queue}/items/{id}")
async def cancel_item(
    call: Call, queue: str, id: str, interrupt: bool = False, if_revision: int | None = None
) -> ItemChanged:
    """Cancel a ready, delayed or dead-lettered item. With `interrupt`, a claimed item can be cancelled too.

    This fails with `wrong-state` for an item in another state.
    """
    return _changed(await call.submit(Purge(queue, id=id, if_revision=if_revision, interrupt=interrupt)), queue, id)


@route("POST", "/queues/{queue}/items/{id}/reschedule")
async def reschedule_item(
    call: Call, queue: str, id: str, delay: float = 0.0, if_revision: int | None = None
) -> ItemChanged:
    """Make a ready, delayed or dead-lettered item available in `delay` seconds.

    This fails with `wrong-state` for an item in another state.
    """
    return _changed(await call.submit(Redrive(queue, 1, id=id, if_revision=if_revision, delay=delay)), queue, id)


@route("POST", "/claims/{token}/ack")
async def ack_claim(call: Call, token: int) -> None:
    """Acknowledge a claimed item, which removes it. This fails with `stale-claim` if the claim has ended."""
    await call.submit(Ack(token))


@route("POST", "/claims/{token}/nack")
async def nack_claim(
    call: Call, token: int, delay: float = 0.0, reason: str | None = None, backoff: bool = False
) -> None:
    """Return a claimed item to its queue, to be delivered again after `delay` seconds. This counts as an attempt.

    With `backoff` in place of `delay`, the delay is one second after the first attempt, and doubles with each further
    attempt up to ten minutes.
    """
    await call.submit(Nack(token, delay, reason, backoff=backoff))


@route("POST", "/claims/{token}/snooze")
async def snooze_claim(call: Call, token: int, delay: float, reason: str | None = None) -> None:
    """Return a claimed item to its queue for `delay` seconds, without using up an attempt."""
    await call.submit(Nack(token, delay, reason, snooze=True))


@route("POST", "/claims/{token}/bury")
async def bury_claim(call: Call, token: int, reason: str) -> None:
    """Dead-letter a claimed item."""
    await call.submit(Bury(token, reason))


@route("POST", "/claims/{token}/extend")
async def extend_claim(call: Call, token: int, seconds: float) -> None:
    """Make a claim expire `seconds` from now.

    This fails with `stale-claim` if the claim has ended or its item was cancelled.
    """
    if not await call.submit(Extend((token,), seconds)):
        raise StaleClaim(f"the claim with the token {token} has ended, or its item was cancelled; nothing changed")


def _changed(swept: Swept, queue: str, id: str) -> ItemChanged:
    if swept.found is None:
        raise _unknown(queue, id)
    if not swept.count:
        raise Refused(
            "wrong-state",
            f"the item {id!r} is {swept.found}, but this request needs a ready, delayed or dead-lettered item; "
            "nothing changed",
            state=swept.found,
        )
    return ItemChanged(swept.found)


def _unknown(queue: str, id: str) -> Refused:
    return Refused("not-found", f"the queue {queue!r} has no record of the item {id!r}")


ROUTES: Final = (
    put_item, claim_items, get_queue, get_item, cancel_item, reschedule_item,
    ack_claim, nack_claim, snooze_claim, bury_claim, extend_claim,
)  # fmt: skip
