"""Tests edge cases in which a faulty replica driver would lose data, stop or loop forever."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from hashlib import sha256

import msgpack
import pytest

from tauraft.core.membership import MembershipChange, Step, StepKind
from tauraft.core.messages import Append, Entry, EntryKind, HardState, Heartbeat, HeartbeatReply, Member, Membership
from tauraft.core.progress import ProgressState
from tauraft.errors import DataDirectoryError
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Close, KeepAlive, Open
from tauraft.server.replica import wire
from tauraft.server.state_machine.batch import Item, pack_item
from tests.server.replica.cluster import CLUSTER_ID, TIMING, Cluster, ManualClock, Wire, take_snapshot

pytestmark = pytest.mark.untimed

A, B, C, D, E = (Member(letter, 1) for letter in "abcde")


class SlowClock(ManualClock):
    """A clock that advances by 20 ms each time it is read, to simulate a very slow machine."""

    def __init__(self, clock: ManualClock) -> None:
        self.now_ns = clock.now_ns

    def monotonic_ns(self) -> int:
        self.now_ns += 20_000_000
        return self.now_ns


def learners(*members: Member) -> MembershipChange:
    return MembershipChange(tuple(Step(StepKind.ADD_LEARNER, member) for member in members))


# A crash after a snapshot has arrived, but before the log is reset to it (SAFETY 24).


def crashed_before_the_reset(tail_term: int, tail_to: int) -> Cluster:
    """Return a cluster in which b has stored a's snapshot but has not installed it.

    The log of b holds entries of ``tail_term``, up to index ``tail_to``, that no other member has.
    """
    cluster = Cluster("abc")
    cluster.nodes["a"].start()
    a = cluster["a"]
    store = cluster.nodes["b"].store()
    store.open()
    store.append(
        [Entry(index, tail_term, EntryKind.NOOP) for index in range(1, tail_to + 1)], HardState(tail_term, None, 0)
    )
    store.close()
    for index in range(1, 9):
        a.machine.skip(index, 3)
    take_snapshot(a)
    source = cluster.nodes["a"].snapshot_store()
    source.open()
    reader = source.newest()
    assert reader is not None
    target = cluster.nodes["b"].snapshot_store()
    target.open()
    receiver = target.receive(reader.manifest.encoded)
    for start, end in receiver.missing():
        receiver.write(start, reader.read(start, end - start))
    receiver.commit()
    return cluster


@pytest.mark.parametrize("tail_to", [4, 8, 12], ids=["shorter", "as long", "longer"])
def test_a_restart_resets_a_log_that_conflicts_with_the_received_snapshot(tail_to: int) -> None:
    raft = crashed_before_the_reset(tail_term=2, tail_to=tail_to).nodes["b"].start().raft
    assert (raft.log.last_index, raft.log.last_term, raft.log.applied) == (8, 3, 8)
    assert raft.term >= 3, "it knows of term 3, and must not campaign in it"


def test_a_restart_keeps_a_log_that_matches_the_received_snapshot() -> None:
    raft = crashed_before_the_reset(tail_term=3, tail_to=12).nodes["b"].start().raft
    assert (raft.log.last_index, raft.log.applied) == (12, 8)


# A snapshot that has been deleted from the leader's disk.


def test_a_snapshot_that_was_reaped_while_it_was_fetched_is_replaced_by_a_newer_one() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.drops = lambda sender, to, frame: "c" in (sender, to)
    leader.propose_system(leader.maintenance.upkeep.announcement())
    cluster.tick(3)
    take_snapshot(leader)
    leader.log.store.compact_prefix(leader.machine.applied_index)
    cluster.nodes["a"].crash()  # otherwise a would send c the entries from its cache
    cluster.nodes["a"].start()
    cluster["b"].raft.forget_leader()
    leader = cluster.elect("a")
    # c is offered the snapshot, but its requests are dropped. Meanwhile the leader deletes that snapshot.
    cluster.drops = lambda sender, to, frame: frame[0] == wire.PULL
    cluster.tick(3)
    assert leader.raft.status().progress[C].state is ProgressState.SNAPSHOT
    leader.propose_system(leader.maintenance.upkeep.announcement())
    cluster.tick(3)
    take_snapshot(leader)
    cluster.nodes["a"].reap(1)
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(30)
    assert cluster["c"].machine.applied_index == leader.machine.applied_index


def test_a_resyncing_replica_applies_no_entry_twice() -> None:
    """The replica gets the leader's snapshot before it learns that the snapshot's last entries are committed."""
    cluster = Cluster("abc").start()
    leader, late = cluster.elect("a"), cluster["c"]
    late.applying.resync("tauraft.kv")
    cluster.tick(2)

    def tells_what_is_committed(sender: str, to: str, frame: bytes) -> bool:
        if to != "c" or frame[0] != wire.RAFT:
            return False
        message = wire.decode_message(frame, sender, to)
        return isinstance(message, Append | Heartbeat) and message.commit > late.raft.commit

    cluster.drops = tells_what_is_committed
    leader.propose_system(leader.maintenance.upkeep.announcement())
    cluster.pump()
    take_snapshot(leader)
    late.compaction.ask_leader(above=late.machine.applied_index - 1, is_urgent=True)
    cluster.pump()
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(40)
    assert not late.applying.is_resyncing
    assert (late.machine.applied_index, late.machine.state.revision) == (
        leader.machine.applied_index,
        leader.machine.state.revision,
    )


@pytest.mark.slow
def test_a_resynced_replica_offers_the_leaders_snapshot_and_not_its_own() -> None:
    """The replica must not send its own earlier snapshot, which holds the diverged rows."""
    cluster = Cluster("abc").start()
    leader, renewed = cluster.elect("a"), cluster["c"]
    cluster.tick(2)
    take_snapshot(renewed)
    renewed.applying.resync("tauraft.kv")
    leader.propose_system(leader.maintenance.upkeep.announcement())
    cluster.tick(2)
    take_snapshot(leader)
    renewed.compaction.ask_leader(above=renewed.machine.applied_index - 1, is_urgent=True)
    cluster.tick(2)
    assert not renewed.applying.is_resyncing
    assert renewed.raft.log.snapshot_meta() == leader.raft.log.snapshot_meta()


# Disks that have lost data or were restored from an old copy (SAFETY 14).


def test_a_log_without_its_hard_state_does_not_start_and_says_what_to_do() -> None:
    cluster = Cluster("abc")
    store = cluster.nodes["a"].store()
    store.open()
    store.append([Entry(1, 2, EntryKind.NOOP)], HardState(1, B, 0))
    store.close()
    with pytest.raises(DataDirectoryError, match="must not vote again"):
        cluster.nodes["a"].start()


def test_a_member_on_an_older_copy_of_its_disk_stops_and_says_what_to_do() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    copy = deepcopy(cluster.nodes["b"].files)
    leader.propose_system(leader.maintenance.upkeep.announcement())
    cluster.tick(2)
    cluster.nodes["b"].files = copy
    cluster.nodes["b"].start()
    with pytest.raises(DataDirectoryError, match="probably restored from a backup"):
        cluster.tick(2)


# Automatic membership changes that Raft refuses.


def test_learners_that_catch_up_during_a_transfer_are_promoted_after_it() -> None:
    cluster = Cluster("abc", "de").start()
    leader = cluster.elect("a")
    # Limit the voters, so that no learner is promoted before the leadership transfer begins.
    leader.maintenance.membership._max_voters = 3
    leader.intake.propose_change(learners(D, E))
    cluster.tick(12)
    leader.maintenance.membership._max_voters = 5
    cluster.drops = lambda sender, to, frame: "c" in (sender, to)
    leader.raft.transfer(C)
    cluster.tick()
    assert leader.roster.is_leader
    assert leader.raft.membership.voters == {A, B, C}
    cluster.drops = lambda sender, to, frame: False
    cluster.tick(60)
    assert leader.raft.membership.voters == {A, B, C, D, E}


# Ticks and timing.


def test_membership_changes_cause_no_extra_ticks() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")
    follower = cluster["b"]
    ticks = 0

    def count() -> None:
        nonlocal ticks
        ticks += 1

    follower.maintenance.upkeep.tick = count  # type: ignore[method-assign]
    for _ in range(50):
        follower.membership_applied(follower.raft.membership)
        follower.turn()
    assert ticks <= 1, "a voter that restarted waits in ticks, and a leader judges its quorum by them"


def test_a_lagging_follower_applies_its_backlog_over_several_turns() -> None:
    """If the engine's loop blocked while applying the whole backlog, the replica would miss heartbeats."""
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(2)
    cluster.drops = lambda sender, to, frame: to == "c"
    for number in range(400):
        command = Open(number.to_bytes(16, "big"), bytes(32), 10_000_000_000, "", "", 0, None)
        leader.intake.propose([Item(0, 0, 0, 0, encode_message(command))])
        cluster.pump()
    late = cluster["c"]
    late.clock = SlowClock(cluster.clock)
    cluster.drops = lambda sender, to, frame: False
    leader.raft.forget_progress(late.roster.me)
    applied: list[int] = []
    while late.machine.applied_index < leader.machine.applied_index and len(applied) < 50:
        before = late.machine.applied_index
        late.turn()
        applied.append(late.machine.applied_index - before)
        frames, cluster.frames = cluster.frames, []
        for sender, to, frame in frames:
            cluster[to].frames_received(sender, [frame])
        leader.turn()
    assert sum(applied) >= 400
    assert max(applied) < 250, "not all in one turn"
    assert late.machine.tables.digest() == leader.machine.tables.digest()


def test_queued_frames_from_a_disconnected_leader_do_not_reinstate_it() -> None:
    """A busy follower learns that the leader's connection has closed before it has processed all frames from it."""
    cluster = Cluster("abc").start()
    leader, follower = cluster.elect("a"), cluster["b"]
    cluster.clock.now_ns += int(TIMING.heartbeat_s * 1e9)
    leader.turn()
    follower.frames_received("a", [frame for _, to, frame in cluster.frames if to == "b"])
    follower.peer_closed("a")
    follower.turn()
    assert follower.raft.leader is None


def test_a_members_new_address_is_passed_to_the_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes addresses in the log at a restart. Otherwise the replica would use those from its last snapshot."""
    cluster = Cluster("ab").start()
    cluster.elect("a")
    cluster.tick(2)
    told: dict[str, Sequence[str]] = {}
    monkeypatch.setattr(Wire, "set_members", lambda self, members: told.update(members))
    follower = cluster["b"]
    follower.roster.whereabouts = replace(follower.roster.whereabouts, addresses=("/ip4/10.0.0.9/tcp/4001",))
    cluster.tick(20)
    assert told["b"] == ("/ip4/10.0.0.9/tcp/4001",)
    told.clear()
    cluster.nodes["a"].start()
    cluster.tick(20)
    assert told["b"] == ("/ip4/10.0.0.9/tcp/4001",)


def test_a_keepalive_is_batched_with_the_next_heartbeat_or_command() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(2)
    log = leader.raft.log

    def forward(wait_s: float = 0.5) -> None:
        keepalive = Item(0, 0, 0, int(wait_s * 1e9), encode_message(KeepAlive(((1, 1),))))
        leader.frames_received("b", [wire.pack(wire.FORWARD, [pack_item(keepalive)])])
        cluster.pump()

    end = log.last_index
    forward()
    forward()
    assert log.last_index == end
    cluster.clock.now_ns += int(TIMING.heartbeat_s * 1e9)
    leader.turn()
    sent = [wire.decode_message(frame, "a", to) for _, to, frame in cluster.frames]
    assert {type(message) for message in sent} == {Heartbeat, Append}
    cluster.pump()
    assert log.last_index == end + 1 == leader.machine.applied_index, "both in one entry"
    forward()
    leader.intake.propose(
        [Item(0, 0, 0, 0, encode_message(Open(bytes(16), bytes(32), 10_000_000_000, "", "", 0, None)))]
    )
    cluster.pump()
    assert log.last_index == end + 2 == leader.machine.applied_index, "and nothing else waits for it"
    forward(wait_s=0.05)
    assert log.last_index == end + 3, "a session that lasts a second cannot wait for a heartbeat"


def test_a_lone_voter_appends_a_keepalive_at_once() -> None:
    leader = Cluster("a").start().elect("a")
    leader.membership_applied(leader.raft.membership)
    end = leader.raft.log.last_index
    leader.intake.propose([Item(0, 0, 0, 1 << 40, encode_message(KeepAlive(((1, 1),))))])
    leader.turn()
    assert leader.raft.log.last_index == end + 1


def test_a_lone_voter_ticks_within_a_heartbeat_once_a_peer_is_added() -> None:
    cluster = Cluster("a").start()
    leader = cluster.elect("a")
    leader.membership_applied(leader.raft.membership)
    cluster.tick()
    ticks = 0

    def count() -> None:
        nonlocal ticks
        ticks += 1

    leader.maintenance.upkeep.tick = count  # type: ignore[method-assign]
    leader.membership_applied(Membership(voters=frozenset({A, B})))
    cluster.tick()
    assert ticks == 1


# Frames that no correct replica sends.


@pytest.mark.slow
@pytest.mark.parametrize(
    "frame",
    [
        b"",
        bytes((wire.FORWARD,)) + msgpack.packb(5),
        bytes((wire.FORWARD,)) + msgpack.packb([5]),
        bytes((wire.FORWARD,)) + msgpack.packb([[0, 0, 0, 0, "no bytes"]]),
        bytes((wire.PULL,)) + msgpack.packb([1]),
        bytes((wire.CHUNK,)) + msgpack.packb(None),
        wire.encode_message(Heartbeat(B, A, 1, CLUSTER_ID, 0, 0, b"x")),
        wire.encode_message(Heartbeat(B, A, 1, CLUSTER_ID, 0, 0, wire.pack(wire.RAFT, [1]))),
        wire.encode_message(Heartbeat(B, A, 1, CLUSTER_ID, 0, 0, wire.pack(wire.RAFT, ["1", "2", "3"]))),
        wire.encode_message(HeartbeatReply(B, A, 1, CLUSTER_ID, 0, wire.pack(wire.RAFT, 7))),
    ],
    ids=[
        "empty",
        "a number forwarded",
        "no item forwarded",
        "an item without bytes",
        "half a pull",
        "no chunk",
        "a heartbeat of noise",
        "a heartbeat cut short",
        "a heartbeat of strings",
        "a reply of one number",
    ],
)
def test_a_malformed_frame_does_not_stop_the_leader(frame: bytes) -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    leader.frames_received("b", [frame])
    cluster.tick(2)
    assert leader.roster.is_leader


# Who may attach to a session (SAFETY 34).


def test_may_attach_requires_the_sessions_secret_and_peer_id() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    secret = b"s" * 32
    leader.propose_system(Open(b"nonce", sha256(secret).digest(), 10**10, "peer", "host", 1, None))
    cluster.tick(3)
    for replica in (leader, cluster["b"]):
        (session,) = replica.machine.sessions
        assert secret not in session.encode()
        assert replica.machine.sessions.may_attach(session.id, secret, "peer")
        assert not replica.machine.sessions.may_attach(session.id, b"guess", "peer")
        assert not replica.machine.sessions.may_attach(session.id, session.secret_hash, "peer")
        assert not replica.machine.sessions.may_attach(session.id, secret, "another")
        assert not replica.machine.sessions.may_attach(session.id + 1, secret, "peer")


def test_a_reelected_leader_does_not_measure_latency_with_its_older_entries() -> None:
    """Otherwise the leader would underestimate the round-trip time, and keep too few entries in flight."""
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(5)
    cluster.drops = lambda sender, to, frame: True
    leader.propose_system(Close(1))
    cluster.tick(30)
    assert not leader.roster.is_leader and leader.machine.applied_index < leader.raft.last_index
    cluster.drops = lambda sender, to, frame: False
    leader.raft.campaign()
    way_ns, applied = 100_000_000, leader.machine.applied_index
    while leader.machine.applied_index < applied + 5:
        for node in cluster.nodes.values():
            node.replica.turn()
        frames, cluster.frames = cluster.frames, []
        cluster.clock.now_ns += way_ns
        for sender, to, frame in frames:
            cluster[to].frames_received(sender, [frame])
        if leader.roster.is_leader:
            leader.propose_system(Close(2))
    assert leader.proposer.queue._least_delay_ns >= 2 * way_ns


def test_a_timer_due_during_replication_is_proposed_as_soon_as_the_entry_is_applied(monkeypatch) -> None:
    cluster = Cluster("abc").start()
    a, clock = cluster.elect("a"), cluster.clock
    cluster.tick(10)
    a.propose_system(Open(b"nonce", bytes(32), 1_000_000, "a", "host", 1, None))
    cluster.pump()
    assert len(a.machine.sessions) == 1
    a.propose_system(Close(0))
    a.turn()
    under_way = a.raft.last_index
    clock.now_ns += 2_000_000

    def moving() -> int:
        clock.now_ns += 1  # a real clock also advances within a turn
        return clock.now_ns

    monkeypatch.setattr(clock, "monotonic_ns", moving)
    while a.machine.applied_index < under_way:
        sender, to, frame = cluster.frames.pop(0)
        cluster[to].frames_received(sender, [frame])
        cluster[to].turn()
    assert a.raft.last_index == under_way + 1
