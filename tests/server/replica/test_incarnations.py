"""Tests incarnations, which tie a member to the disk that it was created with (SAFETY 14).

A message for another incarnation is dropped, and its sender is notified. A member that runs on a clone or an old backup
of a disk is detected and taken out of service.
"""

from __future__ import annotations

import copy
from random import Random

import msgpack
import pytest

from tauraft.core.messages import (
    Append,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Member,
    Membership,
    Message,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tauraft.errors import DataDirectoryError
from tauraft.server.administration.members.membership import IdentityInUse
from tauraft.server.replica import heartbeats, wire
from tauraft.server.replica.disk_trust import FORGET_COPY_NS, Finding, Watch
from tauraft.server.replica.heartbeats import LeaderSays, MemberSays
from tauraft.simulator.world import World
from tauraft.storage.member_record import load_member
from tauraft_primitives.kv.messages import Get, Put
from tests.server.replica.cluster import CLUSTER_ID, Cluster

A, B, C = (Member(letter, 1) for letter in "abc")


def says(boot: int, last_index: int, *, is_tail_suspect: bool = False, answers: int = 1) -> MemberSays:
    return MemberSays(answers, 0, 0, boot, last_index, is_tail_suspect)


# ---- ``Watch``, which checks heartbeat replies for signs of a copied disk ----


def test_a_log_shorter_than_acknowledged_is_classed_as_restored_or_lost_tail() -> None:
    watch = Watch()
    watch.start_round(1, {B: 10})
    assert watch.heard(B, says(1, 10)) is Finding.SOUND
    assert watch.heard(B, says(1, 9)) is Finding.RESTORED
    assert watch.heard(B, says(1, 9, is_tail_suspect=True)) is Finding.LOST_TAIL
    assert watch.heard(C, says(1, 0)) is Finding.SOUND, "it never acknowledged anything"


def test_interleaved_boot_ids_are_detected_as_a_clone() -> None:
    watch = Watch()
    found = []
    for number, boot in enumerate([1, 1, 2, 2, 3, 2, 3], 1):
        watch.start_round(number, {})
        found.append(watch.heard(B, says(boot, 0, answers=number)))
    assert found == [Finding.SOUND] * 5 + [Finding.CLONED] * 2


def test_restarts_with_late_duplicate_or_reordered_replies_are_not_clones() -> None:
    """The member restarts at random, and each of its replies may arrive at any later time, any number of times."""
    for seed in range(200):
        random, watch, sent, boot = Random(seed), Watch(), [], 1
        for number in range(1, 60):
            watch.start_round(number, {B: number})
            for _ in range(random.randrange(3)):
                boot += random.random() < 0.5
                sent.append(says(boot, number, answers=number))  # reads cause several heartbeats in one round
            for _ in range(random.randrange(4)):
                if sent:
                    assert watch.heard(B, random.choice(sent[-20:])) is Finding.SOUND, seed


@pytest.mark.parametrize("given", [LeaderSays(1, 2, 3, 4, 5, b"d"), MemberSays(1, 2, 3, 4, 5, True, 7, b"d")])
def test_heartbeat_payloads_round_trip_and_malformed_ones_are_refused(given: LeaderSays | MemberSays) -> None:
    assert heartbeats.decode(type(given), given.encode()) == given
    values = msgpack.unpackb(given.encode())
    for wrong in ([*values, 1], values[:-1], [str(values[0]), *values[1:]], 5, [None] * len(values)):
        with pytest.raises(wire.WireError):
            heartbeats.decode(type(given), msgpack.packb(wrong))


# ---- messages for another incarnation ----


def answers_to(cluster: Cluster, sender: str) -> list[list[object]]:
    return [wire.items(frame) for _, to, frame in cluster.frames if to == sender and frame[0] == wire.MISMATCH]


@pytest.mark.parametrize(
    ("sender", "to"),
    [(B, Member("a", 99)), (Member("b", 99), A)],
    ids=["meant for another disk of mine", "from another disk than the member's"],
)
def test_a_message_with_a_wrong_incarnation_gets_one_mismatch_reply(sender: Member, to: Member) -> None:
    cluster = Cluster("abc").start()
    replica = cluster["a"]
    frame = wire.encode_message(TimeoutNow(sender, to, 0, CLUSTER_ID))
    for _ in range(3):
        replica.frames_received("b", [frame])
        replica.turn()
    assert answers_to(cluster, "b") == [[CLUSTER_ID, 1, sender.incarnation, 1]], "once a second at most"


def test_another_clusters_message_is_not_answered() -> None:
    cluster = Cluster("abc").start()
    frame = wire.encode_message(Heartbeat(B, Member("a", 99), 1, b"another cluster.", 0))
    cluster["a"].frames_received("b", [frame])
    cluster["a"].turn()
    assert cluster.frames == []


def test_a_mismatch_reply_makes_the_leader_warn() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    leader.frames_received("b", [wire.pack(wire.MISMATCH, [CLUSTER_ID, 99, 1, 1])])
    leader.frames_received("c", [wire.pack(wire.MISMATCH, [CLUSTER_ID, 1, 1, 99])])
    leader.turn()
    assert "another disk" in leader.trust.warnings["b"] and "replaced" in leader.trust.warnings["c"]


@pytest.mark.simulation(seed=5)
async def test_a_member_with_a_wiped_disk_replaces_its_old_incarnation(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    lost = next(node for node in world.nodes if node is not leader)
    await lost.cut_power()
    assert leader.replica is not None
    replica = leader.replica
    seen: list[frozenset[Member]] = []
    applied = replica.trust.membership_applied

    def look(membership: Membership) -> None:
        seen.append(membership.all_members())
        applied(membership)

    replica.trust.membership_applied = look  # type: ignore[method-assign]
    old, new = Member(lost.peer_id, lost.number + 1), Member(lost.peer_id, 99)
    await leader.administration.add(new, is_voter=False, timeout_s=10)
    assert new in seen[0] and old not in replica.raft.membership.voters
    assert old not in replica.raft.membership.all_members()


# ---- copies ----


@pytest.mark.simulation(seed=5)
async def test_a_copied_identity_cannot_replace_the_running_member(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    original = next(node for node in world.nodes if node is not leader)
    assert leader.replica is not None
    before = leader.replica.raft.membership
    with pytest.raises(IdentityInUse, match="running already"):
        await leader.administration.add(Member(original.peer_id, 99), is_voter=False, timeout_s=10)
    assert leader.replica.raft.membership == before


@pytest.mark.simulation(seed=6)
async def test_a_member_on_a_restored_disk_halts_permanently_and_no_write_is_lost(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    old = next(node for node in world.nodes if node is not leader)
    world.may_stop = lambda node, error: node is old
    async with world.client(ttl_s=60) as client:
        await client.opened()
        await client.submit(Put("before", b"1"))
        await old.kill()
        backup = copy.deepcopy(old.disk)
        old.start()
        await client.submit(Put("after", b"2"))
        assert leader.replica is not None
        raft = leader.replica.raft
        await world.wait_until(lambda: set(raft.acknowledged().values()) == {raft.log.last_index})
        await old.kill()
        old.disk = backup
        old.start()
        await world.wait_until(lambda: not old.is_running)
        with pytest.raises(DataDirectoryError, match="halted for good"):
            load_member(old.disk, "/node")
        await leader.cut_power()
        leader.start()
        entry = await client.query(Get("after"), timeout_s=30)
        assert entry is not None and entry.value == b"2"


def test_a_member_accepts_an_exclusion_only_from_its_leader() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    frame = wire.pack(wire.EXCLUDED, [CLUSTER_ID, 1, "an older copy"])
    for sender, text in (("b", frame), ("a", wire.pack(wire.EXCLUDED, [CLUSTER_ID, 99, "of another disk"]))):
        cluster["c"].frames_received(sender, [text])
        cluster["c"].turn()
    cluster["c"].frames_received("a", [frame])
    with pytest.raises(DataDirectoryError, match="an older copy"):
        cluster["c"].turn()
    with pytest.raises(DataDirectoryError, match="an older copy"):
        load_member(cluster.nodes["c"].files, "/node")


def test_a_cloned_member_is_halted_and_the_leader_warns() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    copied = cluster["b"]
    first = copied._heartbeats._boot
    for boot in (first, 12345):
        copied._heartbeats._boot = boot
        cluster.tick()
    assert not leader.trust.warnings
    copied._heartbeats._boot = first
    with pytest.raises(DataDirectoryError, match="copies of its disk"):
        cluster.tick(2)
    assert "copies of its disk" in leader.trust.warnings["b"]
    assert "Move the namespace's folder out of the node's data directory" in leader.trust.warnings["b"]
    assert cluster.nodes["b"].files.exists("/node/halted")


def test_a_follower_warns_of_a_cloned_leader_until_the_clone_stops() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    follower = cluster["b"]
    cluster.tick()

    def hear_its_copy() -> None:
        raft = leader.raft
        asks = VoteRequest(A, B, raft.term + 1, CLUSTER_ID, raft.commit, raft.term, is_pre_vote=True)
        follower.frames_received("a", [wire.encode_message(asks)])

    for _ in range(2):
        hear_its_copy()
        cluster.tick(2)
    assert not follower.trust.warnings, "what a leader said may be overtaken by what it says when it leads no more"
    hear_its_copy()
    cluster.tick(2)
    assert "two processes are acting as the leader a" in follower.trust.warnings["a"]
    cluster["b"].raft.campaign()  # the warning must also expire after an election
    cluster.pump()
    cluster.clock.now_ns += FORGET_COPY_NS  # the copy has stopped
    cluster.tick(2)
    assert not follower.trust.warnings


# ---- cases that must not be mistaken for a copy ----


def heartbeat_answers(cluster: Cluster, sender: str, to: str, *, hold_back: bool) -> list[bytes]:
    """Return a list that collects the heartbeat replies from ``sender`` to ``to``. ``hold_back`` also drops them."""
    gathered: list[bytes] = []

    def look(source: str, target: str, frame: bytes) -> bool:
        if (source, target) != (sender, to) or frame[0] != wire.RAFT:
            return False
        if not isinstance(wire.decode_message(frame, source, target), HeartbeatReply):
            return False
        gathered.append(frame)
        return hold_back

    cluster.drops = look
    return gathered


def test_a_late_heartbeat_reply_after_a_transfer_causes_no_false_warning() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    cluster.tick()  # b tells a how long its log is
    cluster["a"].raft.transfer(Member("c", 1))
    cluster.pump()
    leader = cluster["c"]
    assert leader.roster.is_leader
    late = heartbeat_answers(cluster, "b", "c", hold_back=True)
    # A read triggers a heartbeat before the new leader's first tick. The reply arrives after that tick, when b already
    # has more entries.
    leader.raft.read_index(1)
    cluster.pump()
    cluster.drops = lambda sender, to, frame: False
    cluster.clock.now_ns += 150_000_000
    leader.turn()
    leader.frames_received("b", late)
    cluster.pump()
    assert late and not leader.trust.warnings


def hand_over(cluster: Cluster, letter: str) -> None:
    leader = next(node.replica for node in cluster.nodes.values() if node.replica.roster.is_leader)
    leader.raft.transfer(Member(letter, 1))
    cluster.pump()
    assert cluster[letter].roster.is_leader


def test_a_reelected_leader_sends_no_heartbeat_payload_from_its_earlier_term() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    cluster.tick(3)
    hand_over(cluster, "b")
    hand_over(cluster, "a")
    sent: list[Message] = []

    def look(sender: str, to: str, frame: bytes) -> bool:
        if sender == "a" and frame[0] == wire.RAFT:
            sent.append(wire.decode_message(frame, sender, to))
        return False

    cluster.drops = look
    cluster["a"].raft.read_index(1)
    cluster.pump()
    assert [message.payload for message in sent if isinstance(message, Heartbeat)] == [b"", b""]


def test_a_term_won_during_a_tick_starts_at_heartbeat_round_one() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    cluster.tick(3)
    hand_over(cluster, "b")
    votes: list[bytes] = []

    def hold_back_votes(sender: str, to: str, frame: bytes) -> bool:
        is_vote = (sender, to) == ("c", "a") and isinstance(wire.decode_message(frame, sender, to), VoteReply)
        if is_vote:
            votes.append(frame)
        return is_vote or sender == "b"

    cluster.drops = hold_back_votes
    winner = cluster["a"]
    winner.raft.start_campaign(is_transfer=True)
    cluster.pump()
    cluster.clock.now_ns += 100_000_000
    winner.frames_received("c", votes)
    winner.turn()
    assert winner.roster.is_leader
    assert winner.leading.last is not None and winner.leading.last.rounds.number == 1


def test_a_duplicate_reply_from_before_a_restart_is_not_reported_as_a_clone() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(3)
    copies = heartbeat_answers(cluster, "b", "a", hold_back=False)
    cluster.tick()
    cluster.nodes["b"].files.restart_process()
    cluster.nodes["b"].start()
    leader.raft.read_index(1)  # a heartbeat of the same round, which the new process answers
    cluster.pump()
    for _ in range(3):
        leader.frames_received("b", copies[:1])
        cluster.tick()
    assert len(copies) > 1 and not leader.trust.warnings


def test_a_late_heartbeat_does_not_let_a_member_with_a_suspect_tail_vote_early() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    early: list[bytes] = []

    def look(sender: str, to: str, frame: bytes) -> bool:
        if (sender, to) != ("a", "b") or frame[0] != wire.RAFT:
            return False
        message = wire.decode_message(frame, sender, to)
        if isinstance(message, Heartbeat):
            early.append(frame)
        return isinstance(message, Append) and is_cut

    is_cut = False
    cluster.drops = look
    cluster.tick()
    member = cluster["b"]
    member.trust.is_tail_suspect, member.raft.may_vote = True, False
    is_cut = True
    leader.raft.propose(b"", EntryKind.NOOP)
    cluster.tick()
    member.frames_received("a", early[:1])
    member.turn()
    member._lost_tail._is_read(member.raft.commit)
    assert not member.raft.may_vote
    is_cut = False
    cluster.tick(3)
    assert member.raft.may_vote
