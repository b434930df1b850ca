"""Tests a member whose damaged last log record had replaced entries, which its log now holds again (SAFETY 23)."""

from __future__ import annotations

import pytest

from tauraft.core import EntryKind
from tests.replica.cluster import Cluster
from tests.simulator.helpers import damage_last_record


@pytest.mark.parametrize("replaced", [1, 20])
def test_entries_that_a_lost_record_had_replaced_are_replaced_again_and_never_committed(replaced: int) -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    cluster.tick(3)
    cluster.drops = lambda sender, to, frame: "a" in (sender, to)
    index, old_term = cluster["a"].raft.propose([b""] * replaced, EntryKind.NOOP)
    cluster["c"].raft.forget_leader()
    leader = cluster.elect("b").raft
    cluster.tick(3)
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(2)
    node = cluster.nodes["a"]
    assert leader.acknowledged()[node.me] >= index

    node.crash()
    damage_last_record(node.files)
    member = node.start().raft
    assert member.log.term(index) == old_term and not member.may_vote
    for _ in range(10):
        cluster.tick()
        assert member.commit < index or member.log.term(index) == leader.term, "it committed a replaced entry"
    assert member.commit == leader.commit and member.may_vote, "the leader did not resend the lost entries"
