"""What clients and other plugins see while a plugin is migrated (SAFETY 64)."""

import pytest

from tauraft.fsm import FSM
from tauraft.testing import SimulatedCluster, UpgradeFailed
from tests.server.state_machine.upgrades.desks import NAME, Count, Fill, First, Second, Take, Write


@pytest.fixture
def cluster(monkeypatch):
    """A cluster whose plugin has just been paused for about a second."""
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.activation.BETWEEN_PORTIONS_NS", 200_000_000)
    with SimulatedCluster(plugins=[First], replicas=1) as cluster:
        cluster.client().submit(Fill(2_000))
        cluster.kill(0)
        node = cluster.world.nodes[0]
        node.plugins = (First, Second)
        cluster.restart(0)
        for _ in range(1_000):
            if node.replica is not None and node.replica.machine.state.paused:
                break
            cluster.advance(0.05)
        yield cluster


def connected(cluster):
    client = cluster.client()
    client.kv.put("other plugins", b"go on")
    assert (client.query(Count()), cluster.active_version(NAME)) == (2_000, 1)
    return client


@pytest.mark.slow
def test_close_delivers_a_command_that_was_sent_without_waiting(cluster):
    sender = connected(cluster)
    sender.submit_soon(Write(-1, "late/report"))
    cluster.advance(0.3)
    sender.close()
    assert cluster.client().query(Count()) == 2_001


def test_a_query_sees_the_command_that_its_client_sent_without_waiting(cluster):
    sender = connected(cluster)
    sender.submit_soon(Write(-1, "late/report"))
    cluster.advance(0.3)
    assert sender.query(Count()) == 2_001


@pytest.mark.slow
def test_a_command_with_timeout_0_for_a_free_resource_succeeds(cluster):
    assert connected(cluster).submit(Take(), timeout=0)


def test_a_client_that_closes_does_not_block_queries(cluster):
    reader = connected(cluster)
    connected(cluster).close()
    assert (reader.query(Count()), cluster.active_version(NAME)) == (2_000, 1)


def test_a_version_waits_until_the_plugins_that_read_it_know_its_class():
    class Reader(FSM, name="test.reader", reads=(First,)):
        pass

    class NextReader(Reader, version=2, reads=(First, Second)):
        pass

    with SimulatedCluster(plugins=[First, Reader], replicas=1) as cluster:
        with pytest.raises(UpgradeFailed, match=r"test\.reader that lists Second in reads="):
            cluster.upgrade([First, Second, Reader])
        cluster.kill(0)
        cluster.world.nodes[0].plugins = (First, Second, Reader, NextReader)
        cluster.restart(0)
        cluster.advance(30)
        assert cluster.active_version(NAME) == 2
