"""A replica accepts Raft messages only from members, and can recover from a missed membership change (SAFETY 43)."""

from __future__ import annotations

import pytest

from tauraft.core.membership import MembershipChange, Step, StepKind
from tauraft.core.messages import Heartbeat, Member, Membership
from tauraft.errors import Refused
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol.system import SetWall
from tauraft.server.replica import wire
from tauraft.server.replica.member_filter import ASK_EVERY_NS, MemberFilter
from tauraft.server.state_machine.batch import Item, pack_item
from tauraft_primitives.kv.messages import Put
from tests.server.replica.cluster import CLUSTER_ID, Cluster

pytestmark = pytest.mark.untimed

A, B, C, D, E = (Member(letter, 1) for letter in "abcde")
STRANGER = "somebody with the key"


def forged_heartbeat(to: Member) -> bytes:
    """Return a non-member's heartbeat whose commit index is beyond any log.

    A replica that accepted it would conclude that its own disk is an old backup, and halt permanently.
    """
    return wire.encode_message(Heartbeat(Member(STRANGER, 1), to, 99, CLUSTER_ID, 1 << 40))


def forged_command(to: Member) -> bytes:
    return wire.pack(wire.FORWARD, [pack_item(Item(0, 0, 0, 0, encode_message(SetWall(10**18))))])


@pytest.mark.slow
@pytest.mark.parametrize("forge", [forged_heartbeat, forged_command])
@pytest.mark.parametrize("at", [A, B])
def test_messages_from_a_non_member_have_no_effect(at: Member, forge: object) -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(3)
    term, last = leader.raft.term, leader.raft.last_index
    cluster[at.peer_id].frames_received(STRANGER, [forge(at)])  # type: ignore[operator]
    cluster.tick(3)
    assert cluster[at.peer_id].raft.term == term
    assert leader.raft.last_index == last
    assert leader.roster.is_leader


def test_a_member_accepts_a_leader_added_by_a_membership_change_that_it_missed() -> None:
    cluster = Cluster("abc", "de").start()
    leader = cluster.elect("a")
    cluster.drops = lambda sender, to, frame: "c" in (sender, to)
    leader.intake.propose_change(MembershipChange((Step(StepKind.ADD_LEARNER, D), Step(StepKind.ADD_LEARNER, E))))
    cluster.tick(20)
    assert leader.raft.membership.voters == {A, B, C, D, E}
    leader.raft.transfer(D)
    cluster.tick(3)
    assert cluster["d"].roster.is_leader
    cluster["d"].intake.propose_change(MembershipChange((Step(StepKind.REMOVE, A),)))
    cluster.tick(3)
    cluster.drops = lambda sender, to, frame: "a" in (sender, to)
    cluster.tick(20)
    assert cluster["c"].raft.leader == D
    assert cluster["c"].raft.membership == cluster["d"].raft.membership


def test_the_leader_authorizes_forwarded_commands() -> None:
    """The forwarding member may lack the plugin that forbids the command."""
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(3)
    asked: list[tuple[str, Rank, str]] = []

    def forbid(peer_id: str, rank: Rank, action: str, names: object = None) -> Refused:
        asked.append((peer_id, rank, action))
        return Refused("not-authorized", "no")

    leader.intake.admission._authority = forbid
    last = leader.raft.last_index
    command = wire.pack(wire.FORWARD, [pack_item(Item(7, 1, 0, 0, encode_message(Put("k", b"v"))))])
    leader.frames_received("b", [command])
    cluster.pump()
    assert asked == [("b", Rank.MEMBER, "submit:tauraft.kv/Put")]
    assert leader.raft.last_index == last


def test_member_filter_rate_limits_queries_and_accepts_introduced_peers_until_removed() -> None:
    speakers = MemberFilter("a", Membership(frozenset({A, B})))
    assert speakers.whom_to_ask(0) == ["b"]
    assert speakers.whom_to_ask(ASK_EVERY_NS - 1) == []
    speakers.introduce(["b", "c"])
    assert speakers.knows("c") and not speakers.knows("d")
    assert speakers.whom_to_ask(ASK_EVERY_NS) == ["b", "c"]
    speakers.applied(Membership(frozenset({B, C})))
    speakers.applied(Membership(frozenset({B})))
    assert speakers.knows("b") and not speakers.knows("c") and not speakers.knows("a")
