"""Tests the storage for ``limits`` with a manual clock.

To run that library's own suite, use ``python -m tools.suites limits``.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

import tauraft
from tauraft.testing import MemoryCluster
from tauraft.testing.fsm_check import check_fsm
from tauraft_integrations.windows import Hit, Look, Seen, Windows
from tests.primitives.harness import Harness

pytest.importorskip("limits", reason="needs the package limits")

import limits
from limits.strategies import FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter

from tauraft_integrations.limits import TauraftStorage

TWO_A_MINUTE = limits.parse("2/minute")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter])
def test_each_strategy_enforces_the_limit_and_resets_after_the_window(
    tauraft_cluster: MemoryCluster, strategy: type
) -> None:
    limiter = strategy(TauraftStorage(cluster=tauraft_cluster))
    assert [limiter.hit(TWO_A_MINUTE, "ada") for _ in range(3)] == [True, True, False]
    assert limiter.hit(TWO_A_MINUTE, "bob")
    tauraft_cluster.advance(121)
    assert limiter.hit(TWO_A_MINUTE, "ada")


@pytest.mark.parametrize(("level", "count"), [(4, None), (5, 3)])
def test_a_refused_hit_does_not_keep_expired_hits_counting_from_level_5_on(level: int, count: int | None) -> None:
    replica = Harness(Windows, level=level)
    session = replica.open()
    for amount in (1, 2):
        session.run(Hit("ada", "moving", 10, amount, limit=3))
        replica.advance(6)
    assert session.run(Hit("ada", "moving", 10, 2, limit=3)).value is None
    assert session.run(Hit("ada", "moving", 10, 1, limit=3)).value == count


both_strategies = pytest.mark.parametrize("strategy", [MovingWindowRateLimiter, SlidingWindowCounterRateLimiter])


@both_strategies
def test_repeated_hits_on_a_full_window_write_nothing(tauraft_cluster: MemoryCluster, strategy: type) -> None:
    limiter = strategy(TauraftStorage(cluster=tauraft_cluster))
    assert [limiter.hit(TWO_A_MINUTE, "ada") for _ in range(3)] == [True, True, False]
    before = tauraft_cluster.status().revision
    assert not any(limiter.hit(TWO_A_MINUTE, "ada") for _ in range(10))
    assert tauraft_cluster.status().revision == before


@both_strategies
def test_a_refused_hit_is_counted_once_another_process_has_cleared_the_window(
    tauraft_cluster: MemoryCluster, strategy: type
) -> None:
    limiter, other = (strategy(TauraftStorage(cluster=tauraft_cluster)) for _ in range(2))
    assert [limiter.hit(TWO_A_MINUTE, "ada") for _ in range(4)] == [True, True, False, False]
    other.clear(TWO_A_MINUTE, "ada")
    assert limiter.hit(TWO_A_MINUTE, "ada")


@pytest.mark.parametrize("kind", ["moving", "sliding"])
def test_a_query_whose_time_lags_refuses_no_hit_that_a_command_would_count(
    tauraft_cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    storage = TauraftStorage(cluster=tauraft_cluster)
    acquire = storage.acquire_entry if kind == "moving" else storage.acquire_sliding_window_entry
    assert [acquire("ada", 1, 2) for _ in range(2)] == [True, False]
    outdated = tauraft_cluster.query(Look("ada", kind))
    monkeypatch.setattr(type(tauraft_cluster), "query", lambda cluster, look: outdated)
    tauraft_cluster.advance(2.1)
    assert acquire("ada", 1, 2)


def test_a_hit_on_a_shortened_moving_window_is_counted_after_the_new_length(tauraft_cluster: MemoryCluster) -> None:
    storage = TauraftStorage(cluster=tauraft_cluster)
    assert [storage.acquire_entry("ada", 1, expiry) for expiry in (60, 1)] == [True, False]
    tauraft_cluster.advance(2)
    assert storage.acquire_entry("ada", 1, 1)


def test_a_hit_on_a_shortened_sliding_window_weighs_the_previous_one_by_its_stored_length(
    tauraft_cluster: MemoryCluster,
) -> None:
    storage = TauraftStorage(cluster=tauraft_cluster)
    assert storage.acquire_sliding_window_entry("ada", 10, 60, amount=10)
    tauraft_cluster.advance(90)
    assert not storage.acquire_sliding_window_entry("ada", 10, 1, amount=7)
    tauraft_cluster.advance(12)
    assert storage.acquire_sliding_window_entry("ada", 10, 1, amount=7)


@pytest.mark.parametrize("strategy", [FixedWindowRateLimiter, MovingWindowRateLimiter])
def test_a_slow_query_does_not_make_the_reset_time_early(
    tauraft_cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, strategy: type
) -> None:
    query = type(tauraft_cluster).query

    def query_late(cluster: MemoryCluster, look: Look) -> Seen:
        cluster.advance(5)
        return query(cluster, look)

    limiter, began_s = strategy(TauraftStorage(cluster=tauraft_cluster)), tauraft_cluster.now()
    assert limiter.hit(TWO_A_MINUTE, "ada")
    monkeypatch.setattr(type(tauraft_cluster), "query", query_late)
    monkeypatch.setattr("tauraft_integrations.limits.time", SimpleNamespace(time=tauraft_cluster.now))
    assert limiter.get_window_stats(TWO_A_MINUTE, "ada").reset_time == pytest.approx(began_s + 60, abs=1)


def test_the_weight_of_the_previous_window_refuses_a_hit_only_while_it_lasts() -> None:
    seen, hit = Seen(count=1, before=10, ends_in=5), Hit("ada", "sliding", 10, limit=5)
    assert [seen.refuses(hit, later_s) for later_s in (0, 1, 1.1, 6)] == [True, True, False, False]
    assert not seen.refuses(replace(hit, limit=None), 0)


def test_hits_are_refused_as_before_if_a_hook_forbids_queries() -> None:
    class Policy:
        @tauraft.hookimpl
        def tauraft_authorize(self, action: str) -> bool:
            return action != "query:tauraft.windows/Look"

    with MemoryCluster(plugins=[Policy()]) as cluster:
        limiter = MovingWindowRateLimiter(TauraftStorage(cluster=cluster))
        assert [limiter.hit(TWO_A_MINUTE, "ada") for _ in range(4)] == [True, True, False, False]


@pytest.mark.parametrize("level", [7, 8])
def test_a_look_at_a_moving_window_leaves_out_the_expired_hits(level: int) -> None:
    replica = Harness(Windows, level=level)
    session = replica.open()
    for amount in (1, 2, 4):
        session.run(Hit("ada", "moving", 10, amount))
        replica.advance(3)
    assert replica.query(Look("ada", "moving")) == Seen(7, 0, 1)
    replica.advance(1)
    assert replica.query(Look("ada", "moving")) == Seen(6, 0, 3)


def test_threads_that_hit_at_once_are_all_counted(tauraft_cluster: MemoryCluster) -> None:
    limiter = MovingWindowRateLimiter(TauraftStorage(cluster=tauraft_cluster))
    with ThreadPoolExecutor(8) as threads:
        taken = list(threads.map(lambda _: limiter.hit(limits.parse("30/minute"), "ada"), range(100)))
    assert taken.count(True) == 30


@pytest.mark.slow
def test_expired_windows_are_deleted(tauraft_cluster: MemoryCluster) -> None:
    for kind in ("fixed", "sliding", "moving"):
        tauraft_cluster.submit(Hit("ada", kind, 10, 3))
    assert tauraft_cluster.query(Look("ada", "moving")) == Seen(3, 0, 10)
    tauraft_cluster.advance(21)
    assert len(tauraft_cluster.sql("SELECT * FROM tauraft_windows_windows")) == 0
    assert len(tauraft_cluster.sql("SELECT * FROM tauraft_windows_hits")) == 0


def test_a_sliding_window_weights_the_previous_window_by_its_overlap(tauraft_cluster: MemoryCluster) -> None:
    tauraft_cluster.submit(Hit("ada", "sliding", 10, 4))
    tauraft_cluster.advance(15)  # half of the previous window now lies within the last 10 s
    assert tauraft_cluster.submit(Hit("ada", "sliding", 10, 3, limit=4)) is None
    assert tauraft_cluster.submit(Hit("ada", "sliding", 10, 2, limit=4)) == 2


@pytest.mark.slow
@pytest.mark.untimed
def test_the_windows_state_machine_passes_check_fsm() -> None:
    check_fsm(Windows, examples=40)
