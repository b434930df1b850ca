"""Evicts entries of the Django cache, so that the cache never fills the quota that it shares with other data.

The cache may use whatever space the other data leaves. The processes that write to it check the size of the state now
and then. When the state nears the quota, one of them lists the entries, and deletes the least valuable ones. It does so
in a thread, because listing a large cache takes seconds. A write that finds the quota used up evicts by itself.

Eviction consists of ordinary deletions, so the state machines know nothing of it.
"""

from __future__ import annotations

import heapq
import logging
import math
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

import tauraft
from tauraft.types import Quota
from tauraft_integrations.clusters import AnyCluster

PREFIX: Final = "cache/"
# The cluster deletes its history above 75 % of the quota, and warns at 80 %. Eviction begins between the two.
START_PERCENT: Final = 78
STOP_PERCENT: Final = 65
# The cache keeps this much of the quota, or else a runaway queue would end every session.
KEPT_PERCENT: Final = 10
# A process checks the size of the state each time that it has written this fraction of the quota.
CHECKS_PER_QUOTA: Final = 200
MIN_CHECK_BYTES: Final = 16_384
ROW_BYTES: Final = 300  # about what the quota counts for a row, apart from its key and value
# An entry's value is its remaining time per byte. The time is kept within these bounds, so that a short-lived lock or
# counter outlasts large pages, and a page without a timeout does not outlast sessions.
SHORTEST_S: Final = 3_600.0
LONGEST_S: Final = 14 * 86_400.0
LISTED_AT_ONCE: Final = 1_000
# One batch of deletions has at most this many keys, and ends when it has this size. Other commands wait for it.
DELETED_AT_ONCE: Final = 1_000
DELETED_BYTES_AT_ONCE: Final = 16 << 20


logger = logging.getLogger(__name__)
# Django makes a cache object for each thread or request, so this is counted by cluster object. Threads can lose an
# update, which only delays a check.
_bytes_until_check: WeakKeyDictionary[AnyCluster, int] = WeakKeyDictionary()


def stored[T](cluster: AnyCluster, size_bytes: int, write: Callable[[], T]) -> T:
    """Call ``write``, which adds about ``size_bytes`` to the cache, and return its result. Evict entries as needed.

    Raises ``QuotaExceeded`` if evicting cannot make enough space, because other data has filled the quota.
    """
    is_last_try = False
    while True:
        try:
            result = write()
            break
        except tauraft.QuotaExceeded:
            if is_last_try:
                raise
        # Even if nothing is left to evict, another process may just have made space.
        is_last_try = not _evict(cluster, size_bytes)
    left_bytes = _bytes_until_check[cluster] = _bytes_until_check.get(cluster, 0) - size_bytes
    if left_bytes < 0:
        _check(cluster)
    return result


def entry_bytes(key: str, value_bytes: int, *, expires: bool) -> int:
    """Estimate how much of the quota an entry uses. One that expires has a timer, which names the key twice."""
    return ROW_BYTES + len(key) + value_bytes + (ROW_BYTES + 2 * len(key) if expires else 0)


def least_valuable(entries: Iterable[tauraft.KeySize], wanted_bytes: int) -> tuple[list[tuple[str, int]], int]:
    """Choose the entries to evict for ``wanted_bytes`` of space, and add up the sizes of all ``entries``.

    Return the key and size of each chosen entry, the least valuable first, and that sum. Values are rounded to a
    power of two, so that of two similar entries, the one that was written earlier comes first.
    """
    chosen: list[tuple[int, int, str, int]] = []  # a heap whose top is the most valuable entry
    chosen_bytes = total_bytes = 0
    for entry in entries:
        size_bytes = entry_bytes(entry.key, entry.size_bytes, expires=entry.expires_in is not None)
        left_s = LONGEST_S if entry.expires_in is None else min(max(entry.expires_in, SHORTEST_S), LONGEST_S)
        value = round(math.log2(left_s / size_bytes))
        heapq.heappush(chosen, (-value, -entry.revision, entry.key, size_bytes))
        chosen_bytes += size_bytes
        total_bytes += size_bytes
        while chosen and chosen_bytes - chosen[0][3] >= wanted_bytes:
            chosen_bytes -= heapq.heappop(chosen)[3]
    return [(key, size_bytes) for _, _, key, size_bytes in sorted(chosen, reverse=True)], total_bytes


def _check(cluster: AnyCluster) -> None:
    """Start an eviction in the background if the state is near the quota."""
    _bytes_until_check[cluster] = MIN_CHECK_BYTES
    try:
        quota = cluster.quota()
    except tauraft.TauraftError as error:  # the caller's write has succeeded, so this is not the caller's error
        logger.warning("the cache could not check the quota: %s", error)
        return
    if quota.quota_bytes is None:
        _bytes_until_check[cluster] = CHECKS_PER_QUOTA * MIN_CHECK_BYTES  # an operator may set one later
        return
    _bytes_until_check[cluster] = max(quota.quota_bytes // CHECKS_PER_QUOTA, MIN_CHECK_BYTES)
    if quota.used_bytes > quota.quota_bytes * START_PERCENT // 100:
        # It is no daemon, so that a short command finishes its eviction before it exits.
        thread = threading.Thread(target=_evict_in_turn, args=(cluster,), name="tauraft-cache-eviction", daemon=False)
        with suppress(RuntimeError):  # Python is exiting
            thread.start()


def _evict_in_turn(cluster: AnyCluster) -> None:
    """Evict entries, unless another thread or process is already doing so."""
    try:
        with cluster.lock("django/cache/eviction", reason="evicting cache entries").acquire(timeout=0):
            _evict(cluster, 0)
    except tauraft.WaitTimeout, tauraft.Shutdown:
        pass
    except tauraft.TauraftError as error:
        logger.warning("the cache could not evict entries: %s", error)


def _evict(cluster: AnyCluster, needed_bytes: int) -> bool:
    """Evict entries until ``needed_bytes`` more fit below ``STOP_PERCENT``. Return whether any entry was evicted."""
    try:
        chosen, cache_bytes = least_valuable(_entries(cluster.kv), _excess_bytes(cluster.quota(), needed_bytes))
    except tauraft.Refused as error:  # an authorization hook may forbid the listing
        logger.warning("the cache could not list its entries to evict some: %s", error)
        return False
    # Another process may have evicted during the listing. If it still does, it deletes the same entries.
    quota = cluster.quota()
    wanted_bytes = min(_excess_bytes(quota, needed_bytes), cache_bytes - (quota.quota_bytes or 0) * KEPT_PERCENT // 100)
    count = freed_bytes = 0
    while count < len(chosen) and freed_bytes < wanted_bytes:
        batch_end_bytes = min(wanted_bytes, freed_bytes + DELETED_BYTES_AT_ONCE)
        with cluster.kv.batch() as batch:
            for key, size_bytes in chosen[count : count + DELETED_AT_ONCE]:
                batch.delete(key)
                count, freed_bytes = count + 1, freed_bytes + size_bytes
                if freed_bytes >= batch_end_bytes:
                    break
    if count:
        logger.info("the cache evicted %d entries of %d bytes, because the state is near its quota", count, freed_bytes)
    return count > 0


def _excess_bytes(quota: Quota, needed_bytes: int) -> int:
    if quota.quota_bytes is None:
        return 0
    return quota.used_bytes + needed_bytes - quota.quota_bytes * STOP_PERCENT // 100


def _entries(kv: tauraft.KV) -> Iterator[tauraft.KeySize]:
    page = kv.sizes(PREFIX, limit=LISTED_AT_ONCE)
    yield from page
    while page.cursor is not None:
        page = kv.sizes(PREFIX, limit=LISTED_AT_ONCE, cursor=page.cursor)
        yield from page
