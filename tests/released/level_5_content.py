"""Writes and verifies what the data directories have from 0.6.0 on.

That is a ZooKeeper session, a key that has kept its TTL, a skipped one-off job, locks that were renewed together, and a
plugin whose methods declare its messages. Each is written twice: before the snapshot, and after it.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from tauraft_integrations import znodes
from tauraft_primitives.locks.messages import Acquire, RenewAll
from tests.released.acme_seats import Seats1

PLACES = ("snapshot", "log")


def write(cluster: Any, place: str) -> None:
    if place == PLACES[0]:
        cluster.submit(Seats1.build(20))
    cluster.submit(Seats1.reserve(PLACES.index(place), place, 3_000_000))
    cluster.kv.put(f"kept-ttl/{place}", b"1", ttl=3_000_000)
    cluster.kv.put(f"kept-ttl/{place}", b"2", keep_ttl=True)
    cluster.schedules.put(f"once-{place}", datetime(2100, 1, 1, tzinfo=UTC))
    cluster.schedules.delete(f"once-{place}")
    session = cluster.submit(znodes.Connect(0, b"password", znodes.MAX_SESSION_S))
    cluster.submit(znodes.Write((znodes.Change("create", f"/{place}", ephemeral=True),), session))
    names = (f"{place}/1", f"{place}/2")
    cluster.submit(RenewAll(names, tuple(cluster.submit(Acquire(name, ttl=600.0)).token for name in names)))


def check(cluster: Any) -> None:
    """Assert that the cluster has the data that outlasts a restore."""
    assert cluster.query(Seats1.guests()) == dict(enumerate(PLACES))
    assert [cluster.submit(Seats1.count(0, guest)) for guest in (*PLACES, None)] == [1, 1, 0]
    for place in PLACES:
        entry = cluster.kv.get(f"kept-ttl/{place}")
        assert entry.value == b"2" and entry.expires_in > 2_000_000, entry
        assert [row.state for row in cluster.schedules.history(f"once-{place}")] == ["SKIPPED"]


def close_sessions(cluster: Any) -> list[Any]:
    """Resume and close each ZooKeeper session, and return what is left of its ephemeral znode."""
    for place in PLACES:
        session = cluster.query(znodes.Look(f"/{place}")).node.owner
        cluster.submit(znodes.Connect(session, b"password", 10.0))
        cluster.submit(znodes.CloseSession(session, b"password"))
    return [cluster.query(znodes.Look(f"/{place}")).node for place in PLACES]
