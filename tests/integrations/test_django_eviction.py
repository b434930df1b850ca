"""Tests that the Django cache evicts entries before it fills the cluster's quota."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

import tauraft
from tauraft import KeySize

pytest.importorskip("django", reason="needs the package django")

from django.conf import settings

if not settings.configured:
    settings.configure()

from tauraft_integrations.django import _eviction
from tauraft_integrations.django.cache import TauraftCache

QUOTA_BYTES = 2 << 20
PAGE = bytes(100_000)
TWO_WEEKS_S = 14 * 86_400


def wait_for_eviction() -> None:
    for thread in threading.enumerate():
        if thread.name == "tauraft-cache-eviction":
            thread.join()


@pytest.fixture
def cache(own_shared_clusters: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[TauraftCache]:
    monkeypatch.setattr(_eviction, "LISTED_AT_ONCE", 7)
    monkeypatch.setattr(_eviction, "DELETED_AT_ONCE", 2)
    cache = TauraftCache("tauraft:///django?storage=memory", {"TIMEOUT": 3_600})
    cache._cluster.set_quota(QUOTA_BYTES)
    yield cache
    wait_for_eviction()


def fill_the_rest(kv: tauraft.KV) -> int:
    """Store other data until less than 1,000 bytes of the quota are left, and return the number of its keys."""
    count = 0
    for size_bytes in (100_000, 10_000, 700):
        with pytest.raises(tauraft.QuotaExceeded):
            while True:
                kv.put(f"other/{count}", bytes(size_bytes))
                count += 1
    return count


def test_large_entries_that_expire_soon_are_evicted_first() -> None:
    entries = [
        KeySize("session", 300, 1, TWO_WEEKS_S),
        KeySize("lock", 5, 2, 10),
        KeySize("page without a timeout", 200_000, 3, None),
        KeySize("newer page", 200_000, 5, 600),
        KeySize("older page", 200_000, 4, 600),
    ]
    everything, total_bytes = _eviction.least_valuable(entries, 1 << 30)
    assert [key for key, _ in everything] == ["older page", "newer page", "lock", "page without a timeout", "session"]
    assert _eviction.least_valuable(entries, 300_000) == (everything[:2], total_bytes)
    assert _eviction.least_valuable(entries, 0) == ([], total_bytes)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["set", "add"])
def test_a_growing_cache_leaves_space_for_other_data_and_keeps_its_sessions(cache: TauraftCache, method: str) -> None:
    cache.set("session", {"user": 7}, TWO_WEEKS_S)
    for number in range(30):
        getattr(cache, method)(f"page{number}", PAGE)
        wait_for_eviction()
        assert cache._cluster.quota().used_bytes < QUOTA_BYTES * 0.8
    assert cache.get_many(["session", "page0", "page20", "page29"]).keys() == {"session", "page20", "page29"}


@pytest.mark.slow
def test_a_write_at_the_quota_evicts_entries_and_no_other_data(cache: TauraftCache) -> None:
    cache.set_many({f"page{number}": PAGE for number in range(10)})
    others = fill_the_rest(cache._kv)
    cache.set("new", PAGE)
    assert (cache.get("new"), cache._kv.count("other/")) == (PAGE, others)


@pytest.mark.slow
def test_a_small_cache_keeps_its_entries_if_other_data_fills_the_quota(cache: TauraftCache) -> None:
    cache.set("session", {"user": 7}, TWO_WEEKS_S)
    fill_the_rest(cache._kv)
    with pytest.raises(tauraft.QuotaExceeded):
        cache.set("page", PAGE)
    assert cache.get("session") == {"user": 7}
