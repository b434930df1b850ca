"""Tests that watches, ``browse`` and SQL show no key that has expired in an outage. Covers: SAFETY 123."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import tauraft
from tauraft.testing import SimulatedCluster
from tauraft_primitives.kv import events
from tauraft_primitives.kv.handle import events_of
from tauraft_primitives.kv.messages import KEYS, Write, WriteBatch

pytestmark = pytest.mark.slow
HOUR_S = 3_600


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(replicas=3) as cluster:
        yield cluster


def after_a_sleep(cluster: SimulatedCluster) -> tauraft.Client:
    """Return a client of a cluster that has just begun to delete 2,000 expired keys."""
    client = cluster.client()
    for part in "ab":
        client.submit(WriteBatch(tuple(Write(f"{part}{number}", b"", 60.0) for number in range(1_000))))
    client.kv.put("last", b"old", ttl=61)
    client.kv.put("later", b"", ttl=3 * HOUR_S)
    for node in cluster.world.nodes:
        node.clock.suspend(HOUR_S)
    assert client.kv.get("last") is None
    assert len(cluster.world.nodes[cluster.leader].replica.machine.system.data_timers) > 500
    return client


def test_the_first_state_of_a_watch_has_no_overdue_key(cluster: SimulatedCluster) -> None:
    with after_a_sleep(cluster).watch(KEYS, low="la", with_state=True).map(events_of) as watch:
        state = next(watch)
    assert isinstance(state, events.Resync)
    assert [(one.key, one.expires_in) for one in state.entries] == [("later", pytest.approx(2 * HOUR_S, abs=30))]


def test_a_watch_sees_an_overdue_key_expire_before_it_is_put_again(cluster: SimulatedCluster) -> None:
    client = after_a_sleep(cluster)
    revision = client.kv.put("last", b"new", ttl=10)
    with client.kv.watch("last", since_revision=revision - 1) as watch:
        expiry, put = next(watch), next(watch)
    assert isinstance(expiry, events.Expire)
    assert isinstance(put, events.Put)
    assert (put.previous, put.entry.expires_in) == (None, 10)


def test_browsing_shows_no_overdue_key(cluster: SimulatedCluster) -> None:
    assert [row["key"] for row in after_a_sleep(cluster).browse("tauraft_kv_kv")] == ["later"]


def test_sql_shows_no_overdue_key(cluster: SimulatedCluster) -> None:
    assert list(after_a_sleep(cluster).sql("SELECT key FROM kv")) == [("later",)]
