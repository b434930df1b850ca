"""Writes and verifies what the data directories have from 0.7.0 on.

That is the pause of a pruned job, an item that was dead-lettered when it was returned, and the deadline of a ZooKeeper
session. Each is written twice: before the snapshot, and after it.
"""

from __future__ import annotations

from typing import Any

from tauraft_integrations import znodes
from tauraft_primitives.cron import messages as cron
from tests.released.level_5_content import PLACES

HOST = "recorded host"


def write(cluster: Any, place: str) -> None:
    cluster.schedules.put(f"pruned-{place}", "@daily")
    cluster.schedules.pause(f"pruned-{place}")
    cluster.submit(cron.Delete(f"pruned-{place}", when_unused=True))
    queue = cluster.queue("exhausted", max_attempts=1)
    queue.put(b"", id=place)
    queue.claim().nack()
    cluster.submit(znodes.Connect(0, b"password", znodes.MAX_SESSION_S, sent=znodes.Stamp(HOST, place, 1, "boot")))


def check(cluster: Any) -> None:
    """Assert that the cluster has the data that outlasts a restore."""
    pruned = cluster.query(cron.FindJobs(pruned=True))
    assert {one.job.name for one in pruned} == {f"pruned-{place}" for place in PLACES}, pruned
    dead = cluster.queue("exhausted").dead()
    assert [(item.id, item.reason) for item in dead] == [(place, "max-attempts") for place in PLACES], dead


def processes_with_deadlines(cluster: Any) -> list[str]:
    """Return the process that has last renewed each ZooKeeper session. A restore forgets them."""
    return [due.process for _, due in cluster.query(znodes.ListDeadlines(HOST))]
