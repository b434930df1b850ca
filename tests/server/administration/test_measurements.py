"""Tests that a replica's metrics reflect the state of its cluster."""

from __future__ import annotations

from itertools import count

import pytest

from tauraft.core.messages import Append
from tauraft.errors import NoLeader
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Barrier
from tauraft.server.administration.measurements import measurements
from tauraft.server.replica import wire
from tauraft.server.replica.replica import Replica
from tauraft.server.state_machine.batch import Item
from tests.server.replica.cluster import Cluster, take_snapshot

SEQUENCES = count(1)


def measured(replica: Replica, name: str) -> float:
    (value,) = (sample.value for sample in measurements(replica) if sample.name == f"tauraft_{name}")
    return value


def write(replica: Replica, times: int = 1) -> None:
    for _ in range(times):
        replica.intake.propose([Item(1, next(SEQUENCES), 0, 0, encode_message(Barrier()))])


def test_entries_behind_grows_on_a_follower_that_gets_only_heartbeats() -> None:
    cluster = Cluster("abc").start()
    a = cluster.elect("a")
    cluster.tick(3)
    assert measured(cluster["c"], "entries_behind") == 0
    cluster.drops = lambda sender, to, frame: (
        to == "c" and frame[0] == wire.RAFT and isinstance(wire.decode_message(frame, sender, to), Append)
    )
    for _ in range(20):
        write(a)
        cluster.pump()
    cluster.tick(2)
    assert measured(cluster["c"], "entries_behind") >= 20
    assert measured(cluster["b"], "entries_behind") == 0


def test_leader_changes_and_leaderless_proposals_are_counted() -> None:
    cluster = Cluster("abc").start()
    b = cluster["b"]
    assert (measured(b, "has_leader"), measured(b, "leader_changes_total")) == (0, 0)
    with pytest.raises(NoLeader):
        write(b)
    assert measured(b, "proposals_failed_total") == 1
    cluster.elect("a")
    cluster.drops = lambda sender, to, frame: "a" in (sender, to)
    cluster.tick(30)
    assert (measured(b, "has_leader"), measured(b, "leader_changes_total")) == (1, 2)


def test_uncommitted_proposals_count_as_pending_and_as_failed_once_overwritten() -> None:
    cluster = Cluster("abc").start()
    a = cluster.elect("a")
    cluster.tick(3)
    before = measured(a, "proposals_pending"), measured(a, "proposals_failed_total")
    assert before == (0, 0)
    cluster.drops = lambda sender, to, frame: "a" in (sender, to)
    write(a, 3)
    cluster.pump()
    assert measured(a, "proposals_pending") >= 3
    cluster.tick(30)
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(5)
    assert measured(a, "proposals_pending") == 0
    assert measured(a, "proposals_failed_total") == 3


def test_every_log_write_and_every_snapshot_is_timed() -> None:
    cluster = Cluster("a").start()
    a = cluster.elect("a")
    before = measured(a, "log_fsync_seconds_count")
    for _ in range(5):
        write(a)
        cluster.pump()
    assert measured(a, "log_fsync_seconds_count") == before + 5
    assert (measured(a, "snapshot_seconds_count"), measured(a, "state_bytes")) == (0, 0)
    take_snapshot(a)
    assert measured(a, "snapshot_seconds_count") == 1
    assert measured(a, "state_bytes") > 0
