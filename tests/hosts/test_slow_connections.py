"""Three hosts with slow connections between them."""

from __future__ import annotations

import pytest

from tests.hosts.network import Hosts
from tests.hosts.starting import begin
from tests.polling import wait_until

pytestmark = pytest.mark.slow

PEERS = ["10.0.0.5:4001", "10.0.0.6:4001", "10.0.0.7:4001"]
SIX_MEGABYTES = "cluster.kv.transaction(then=[__import__('tauraft.commands').commands.Put(f'k{number}', bytes(1_000_000)) for number in range(6)], timeout=60) and None"


def test_a_command_slower_than_the_election_timeout_does_not_depose_the_leader(hosts: Hosts) -> None:
    workers = [begin(host, peers=PEERS, session_ttl=60) for host in hosts.hosts]
    for worker in workers:
        worker.answer()
    roles = "[member.role for member in cluster.members()]"
    wait_until(lambda: workers[0].ask(roles) == ["voter"] * 3, "all founders vote")
    leader = next(worker for worker in workers if worker.ask("cluster.is_leader"))
    before = leader.ask("cluster.status().term")
    hosts.change(delay_s=0.01, bits_per_s=20e6)
    leader.ask(SIX_MEGABYTES, 90)
    assert leader.ask("(cluster.is_leader, cluster.status().term)", 60) == [True, before]
