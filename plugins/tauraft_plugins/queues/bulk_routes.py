"""The routes of the JSON API that handle many queue items at once: batches and listings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tauraft.errors import InvalidArgument
from tauraft.fsm.checks import check_count
from tauraft.http import Call, Int32, route
from tauraft_primitives.queues.messages import AckMany, Dead, Enqueue, Enqueued, ListQueues

MAX_ITEMS: Final = 1_000  # in one batch or page
MAX_CURSOR_DIGITS: Final = 18


@dataclass(frozen=True, slots=True)
class NewItem:
    body: bytes
    id: str | None = None
    priority: Int32 = 0
    delay: float = 0.0
    group: str | None = None
    dedupe_for: float | None = None
    ttl: float | None = None
    headers: Mapping[str, str] | None = None
    at: datetime | None = None


@dataclass(frozen=True, slots=True)
class ItemsPut:
    items: tuple[Enqueued, ...]


@dataclass(frozen=True, slots=True)
class ClaimsAcked:
    stale: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class QueueSummary:
    name: str
    ready: Int32
    delayed: Int32
    claimed: Int32
    dead: Int32
    paused: bool


@dataclass(frozen=True, slots=True)
class QueueList:
    queues: tuple[QueueSummary, ...]
    cursor: str | None


@dataclass(frozen=True, slots=True)
class DeadLetter:
    id: str
    body: bytes
    headers: Mapping[str, str]
    group: str | None
    attempts: Int32
    reason: str | None
    history: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DeadLetters:
    items: tuple[DeadLetter, ...]
    cursor: str | None


@route("POST", "/queues/{queue}/batch")
async def put_items(call: Call, queue: str, items: tuple[NewItem, ...]) -> ItemsPut:
    """Atomically add up to 1,000 items to a queue, in this order, and return the result for each.

    Each item has the fields of `POST /v1/queues/{queue}/items`. An item that is reported as a `duplicate` does not keep
    the others from being added, but the error `dead-letter` does.
    """
    check_count(len(items), "the number of items", MAX_ITEMS, least=0)
    puts = [
        Enqueue(
            queue, one.body, one.id, one.delay, one.priority, one.group, one.dedupe_for, one.ttl, one.headers or {},
            at=one.at,
        )
        for one in items
    ]  # fmt: skip
    return ItemsPut(tuple(await call.transaction(*puts)) if puts else ())


@route("POST", "/queues/{queue}/ack")
async def ack_claims(call: Call, queue: str, tokens: tuple[int, ...]) -> ClaimsAcked:
    """Acknowledge up to 1,000 claimed items of a queue.

    `stale` lists the tokens that are not current claims of this queue. Their items may be delivered again. The other
    items are acknowledged all the same.
    """
    return ClaimsAcked(await call.submit(AckMany(queue, tokens)))


@route("GET", "/queues")
async def list_queues(call: Call, prefix: str = "", limit: Int32 = 100, cursor: str | None = None) -> QueueList:
    """List the queues that have items or settings and whose names start with `prefix`, sorted by name.

    A page has up to `limit` queues (100 by default, at most 1,000). To get the next page, pass this page's `cursor`,
    which is null on the last page.
    """
    found = await call.query(ListQueues(prefix, cursor or "", check_count(limit, "limit", MAX_ITEMS) + 1))
    page = [QueueSummary(one.name, one.ready, one.delayed, one.claimed, one.dead, one.paused) for one in found[:limit]]
    return QueueList(tuple(page), page[-1].name if len(found) > limit else None)


@route("GET", "/queues/{queue}/dead")
async def list_dead_letters(
    call: Call, queue: str, prefix: str = "", limit: Int32 = 100, cursor: str | None = None
) -> DeadLetters:
    """List a queue's dead-lettered items whose ids start with `prefix`, oldest first.

    A page has up to `limit` items (100 by default, at most 1,000), and may be short or empty even if more follow. To get
    the next page, pass this page's `cursor`, which is null on the last page.
    """
    if cursor and not (cursor.isascii() and cursor.isdigit() and len(cursor) <= MAX_CURSOR_DIGITS):
        raise InvalidArgument(f"cursor must come from the previous page, got {cursor!r:.60}", option="cursor")
    page = await call.query(Dead(queue, check_count(limit, "limit", MAX_ITEMS), int(cursor or 0), prefix))
    items = [
        DeadLetter(one.id, one.body, one.headers, one.group, one.attempts, one.reason, one.history)
        for one in page.items
    ]
    return DeadLetters(tuple(items), None if page.after is None else str(page.after))


ROUTES: Final = (put_items, ack_claims, list_queues, list_dead_letters)
