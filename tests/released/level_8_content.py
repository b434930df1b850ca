"""Writes and verifies what the data directories have from 0.12.0 on.

That is a plugin's patched row, its failed timer and its command for a dead letter, an item that is due at a date, an
incremented key, a ``once`` without a result, and an interval in a time zone. Each is written twice: before the snapshot,
and after it.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from tauraft_primitives.kv.messages import Increment
from tauraft_primitives.once import messages as once
from tests.polling import wait_until
from tests.released.acme_parcels import DELIVERIES, Parcel, Parcels
from tests.released.level_5_content import PLACES

DATE = datetime(2100, 1, 1, 8, tzinfo=UTC)  # 09:00 in Berlin
SIZE_BYTES = 5_000
JOBS = [f"days-{place}" for place in PLACES]


def write(cluster: Any, place: str) -> None:
    cluster.submit(Parcels.pack([place], SIZE_BYTES))
    cluster.submit(Parcels.scan(place))
    cluster.submit(Parcels.scan(place))
    cluster.submit(Parcels.ship(place))
    cluster.submit(Parcels.scan_later(f"missing-{place}", 0))
    wait_until(lambda: f"missing-{place}/0" in _failed_timers(cluster), "the timer has failed")
    cluster.queue("dated").put(b"", id=place, at=DATE)
    cluster.kv.put(f"counter/{place}", b"41", ttl=3_000_000)
    cluster.submit(Increment(f"counter/{place}"))
    name = f"no-result/{place}"
    cluster.submit(once.Finish(name, cluster.submit(once.Begin(name)).token, error="it is too large"))
    cluster.schedules.put(f"days-{place}", timedelta(days=200), timezone="Europe/Berlin", start=DATE, function="days")


def check(cluster: Any) -> None:
    """Assert that the cluster has the data that outlasts a restore."""
    assert cluster.query(Parcels.scanned(2)) == dict.fromkeys(PLACES, Parcel(bytes(SIZE_BYTES), 2))
    # A leader with another version of Python fires these timers again, and they fail again.
    failed = {f"missing-{place}/0" for place in PLACES}
    wait_until(lambda: _failed_timers(cluster) == failed, "the failed timers are kept")
    for place in PLACES:
        assert cluster.queue("dated").get(place).state == "delayed"
        entry = cluster.kv.get(f"counter/{place}")
        assert entry.value == b"42" and entry.expires_in is not None, entry
        info = cluster.query(once.AskOnce(f"no-result/{place}"))
        assert (info.state, info.result) == ("done", None), info
        job = cluster.schedules.get(f"days-{place}")
        assert (job.timezone, job.next_at) == ("Europe/Berlin", DATE), job


def lose_the_parcels(cluster: Any) -> None:
    """Bury the items of the parcels, and wait until their attached commands have run. ``check`` fails afterwards."""
    for _ in PLACES:
        cluster.queue(DELIVERIES).claim().bury("no such address")
    lost = dict.fromkeys(PLACES, Parcel(bytes(SIZE_BYTES), 2, "no such address"))
    wait_until(lambda: cluster.query(Parcels.scanned(2)) == lost, "the plugin has learned of the dead letters")


def _failed_timers(cluster: Any) -> set[str]:
    return {key for (key,) in cluster.sql("SELECT key FROM timers WHERE state = 'failed'", timeout=60).rows}
