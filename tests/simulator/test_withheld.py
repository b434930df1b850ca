"""How long, in simulated time, anybody waits for what a leader withholds from a spare member."""

from __future__ import annotations

import pytest

from tauraft.errors import Unavailable
from tauraft.replica.withheld import WITHHELD_NS
from tauraft.testing import SimulatedCluster
from tests.simulator.test_python_calls import ONE_WAY_S, getting, make_links_alike, putting

WITHHELD_S = WITHHELD_NS / 1e9
WAYS_S = 10 * ONE_WAY_S


@pytest.mark.parametrize("begin", [putting, getting])
@pytest.mark.parametrize("follower", [1, 2])
def test_a_follower_that_stands_still_delays_one_call_a_little(begin, follower):
    with SimulatedCluster() as cluster:
        make_links_alike(cluster)
        leader = cluster.leader
        client = cluster.client(leader)
        operation = begin(client)
        for _ in range(3):
            operation()

        async def stand_still():
            nodes = cluster.world.nodes
            cluster.world.network.set_faults(
                nodes[(leader + follower) % 3].peer_id, nodes[leader].peer_id, delay_s=(1, 1)
            )

        cluster._do(stand_still)
        times_s = []
        for _ in range(30):
            began = client.now()
            operation()
            times_s.append(client.now() - began)
    assert times_s[0] <= WITHHELD_S + WAYS_S
    assert max(times_s[1:]) <= WAYS_S


def test_all_members_follow_a_busy_writer_closely_and_get_its_last_write():
    with SimulatedCluster() as cluster:
        make_links_alike(cluster)
        client = cluster.client(cluster.leader)
        written = []

        def slowest():
            return min(node.replica.machine.revision for node in cluster.world.nodes)

        for _ in range(60):
            written.append((client.kv.put("k", b"v"), client.now()))
            assert all(revision <= slowest() for revision, at in written if at < client.now() - 2 * WITHHELD_S)
        cluster.advance(WITHHELD_S + WAYS_S)
        assert slowest() >= written[-1][0]


@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
def test_a_leader_that_is_cut_off_answers_no_read(consistency):
    with SimulatedCluster() as cluster:
        leader = cluster.leader
        client = cluster.client(leader)
        client.kv.put("k", b"v")
        assert client.kv.get("k", consistency=consistency).value == b"v"
        cluster.partition({leader}, {0, 1, 2} - {leader})
        with pytest.raises(Unavailable):
            client.kv.get("k", consistency=consistency, timeout=0.1)
