"""A watch reports that it is cut off from the cluster, whatever the cause, and continues without a gap afterwards."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tauraft import errors
from tauraft.cli import follow_watch
from tauraft.client.leader_contact import CUT_OFF_AFTER_NS, PROBE_EVERY_NS, LeaderContact
from tauraft.client.waiters import NEVER
from tauraft.testing import SimulatedCluster
from tests.simulator.helpers import make_full

NOTICED_S = 7.2


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=3) as cluster:
        yield cluster


def roles(cluster: SimulatedCluster) -> tuple[int, int]:
    """Return the leader and a follower."""
    leader = cluster.leader
    assert leader is not None
    return leader, (leader + 1) % 3


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["partition", "kill", "full disk"])
def test_a_watch_is_cut_off_when_its_replica_stops_following(cluster: SimulatedCluster, fault: str) -> None:
    leader, follower = roles(cluster)
    with cluster.client(follower).kv.watch("k") as watch:
        cluster.advance(8)
        with pytest.raises(errors.WaitTimeout, match="the watch continues"):
            watch.next(timeout=0)
        if fault == "partition":
            cluster.partition({follower})
        elif fault == "kill":
            cluster.kill(follower)
        else:
            make_full(cluster.world.nodes[follower])
            writer = cluster.client(leader)
            for _ in range(30):
                writer.kv.put("other", bytes(5_000))
        cluster.advance(NOTICED_S)
        with pytest.raises(errors.WaitTimeout, match="cut off"):
            watch.next(timeout=0)
        assert watch.is_cut_off


def test_an_election_does_not_cut_a_watch_off(cluster: SimulatedCluster) -> None:
    leader, follower = roles(cluster)
    with cluster.client(follower).kv.watch("k") as watch:
        cluster.partition({leader})
        for _ in range(20):
            cluster.advance(0.5)
            assert not watch.is_cut_off


@pytest.mark.slow
def test_a_watch_that_requires_a_leader_raises_until_it_continues_without_a_gap(cluster: SimulatedCluster) -> None:
    leader, follower = roles(cluster)
    client, writer = cluster.client(follower), cluster.client(leader)
    with client.kv.watch("k").require_leader().map(lambda event: [event.revision]) as watch:
        before = writer.kv.put("k", b"1")
        cluster.advance(0.5)
        cluster.partition({follower})
        missed = writer.kv.put("k", b"2")
        assert watch.next() == before
        with ThreadPoolExecutor() as threads:
            waiting = [threads.submit(watch.next) for _ in range(2)]
            cluster.advance(NOTICED_S)
            assert all(isinstance(one.exception(), errors.NoLeader) for one in waiting)
        cluster.advance(10)  # The session is lost, and the outage continues.
        with pytest.raises(errors.NoLeader):
            watch.next()
        cluster.heal()
        cluster.advance(3)
        assert not watch.is_cut_off
        assert watch.next() == missed
        with pytest.raises(errors.WaitTimeout):
            watch.next(timeout=0)


def test_a_command_prints_a_notice_at_each_end_of_an_outage_or_fails(
    cluster: SimulatedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    leader, follower = roles(cluster)
    with cluster.client(follower).kv.watch("k") as watch:
        cluster.partition({follower})
        missed = cluster.client(leader).kv.put("k", b"1")

        class Healing:
            """Advances simulated time while it waits, and heals the partition once the outage is reported."""

            is_cut_off = property(lambda _: watch.is_cut_off)

            def next(self, timeout: float) -> Any:
                if "cut off" in capsys.readouterr().err:
                    cluster.heal()
                    cluster.advance(3)
                cluster.advance(timeout)
                return watch.next(0)

        with pytest.raises(errors.NoLeader, match="--since"):
            next(follow_watch(Healing(), require_leader=True))  # type: ignore[arg-type]
        assert next(follow_watch(Healing())).revision == missed  # type: ignore[arg-type]
        printed = capsys.readouterr()
        assert "reached a leader again" in printed.err and not printed.out


class Probed:
    """A ``LeaderContact`` with a manual clock and a link that counts probes."""

    def __init__(self) -> None:
        self.now_ns = self.probes = 0
        self.contact = LeaderContact(lambda: self.now_ns, lambda: None, lambda: None)
        self.contact.link_up(self)  # type: ignore[arg-type]
        self.contact.start()

    def send(self, message: object) -> None:
        self.probes += 1

    def wait(self, delay_ns: int) -> None:
        self.now_ns += delay_ns
        if self.now_ns >= self.contact.due_ns:
            self.contact.on_time()


def test_a_replica_that_always_answers_late_stays_cut_off() -> None:
    probed = Probed()
    probed.wait(PROBE_EVERY_NS)
    for _ in range(3):
        probed.wait(CUT_OFF_AFTER_NS)
        probed.contact.answered()
        assert probed.contact.is_cut_off
    probed.contact.answered()
    assert not probed.contact.is_cut_off


def test_a_client_without_watches_sends_no_probe() -> None:
    probed = Probed()
    probed.wait(PROBE_EVERY_NS)
    probed.contact.stop()
    probed.contact.answered()
    assert (probed.probes, probed.contact.due_ns) == (1, NEVER)


def test_a_watch_that_reconnects_before_its_first_event_misses_no_change(cluster: SimulatedCluster) -> None:
    leader, follower = roles(cluster)
    writer = cluster.client(leader)
    with cluster.client(follower).kv.watch(prefix="k/") as watch:
        cluster.advance(1)
        cluster.kill(follower)
        writer.kv.put("k/1", b"")
        cluster.restart(follower)
        cluster.advance(5)
        writer.kv.put("k/2", b"")
        assert watch.next(timeout=5).key == "k/1", "a watch must resume at the revision at which it began"
