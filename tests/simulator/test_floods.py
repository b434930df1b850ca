"""Tests that processes keep their locks while they write more than the cluster accepts (docs/internals/fairness.md)."""

from __future__ import annotations

import pytest
import trio

from tauraft.commands import Put
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import MIB, SECOND_NS
from tauraft.server.replica.proposing import proposals
from tauraft.server.service import pending_commands
from tauraft.testing import SimulatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.untimed]

SCALE = 128  # each byte stands for this many
LARGE_WRITE = encode_message(Put("key", bytes(MIB // SCALE)))
TTL_S = 2


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(pending_commands, "MAX_PENDING_BYTES", pending_commands.MAX_PENDING_BYTES // SCALE)
    monkeypatch.setattr(proposals, "MAX_PROPOSED_BYTES", proposals.MAX_PROPOSED_BYTES // SCALE)
    monkeypatch.setattr(proposals, "BYTE_NS", proposals.BYTE_NS * SCALE)
    with SimulatedCluster() as cluster:
        yield cluster


async def keep_writing(session):
    while True:
        answered = trio.Event()
        session.submit(
            LARGE_WRITE,
            waits=False,
            timeout_ns=None,
            plain_timeout_ns=10 * SECOND_NS,
            done=lambda data, error, answered=answered: answered.set(),
        )
        await answered.wait()
        await trio.sleep(0.25)


@pytest.mark.parametrize("after_leader", [0, 1], ids=["at the leader", "at a follower"])
def test_processes_that_flood_a_slow_cluster_keep_their_locks(cluster, after_leader):
    programs = [cluster.client((cluster.leader + after_leader) % 3) for _ in range(12)]
    holds = [program.lock(f"lock-{number}", ttl=TTL_S).acquire() for number, program in enumerate(programs)]

    async def flood():
        for node in cluster.world.nodes:
            node.slow_disk(lambda: 0.02)
        with trio.move_on_after(2 * TTL_S):
            async with trio.open_nursery() as nursery:
                for program in programs:
                    for _ in range(7):
                        nursery.start_soon(keep_writing, program._caller.life.session)
                    await trio.sleep(0.01)

    cluster._running().do(flood, passes=True)
    assert cluster.world.leader.replica.proposer.queue.lost, "the leader's queue must have overflowed"
    assert not any(hold.lost.is_set() for hold in holds)
