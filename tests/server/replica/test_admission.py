"""Tests which items a leader admits to the log, and how a new leader continues the timestamps (SAFETY 15 and 29)."""

from __future__ import annotations

import pytest

from tauraft.core.messages import EntryKind, Heartbeat
from tauraft.errors import InvalidCommand, Overloaded
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Barrier, KeepAlive, NoteAbsence, Retire, SetQuota, Tick, Transaction
from tauraft.server.replica import wire
from tauraft.server.replica.proposing import proposals
from tauraft.server.state_machine.batch import Item, pack_item
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.queues.messages import Enqueue
from tests.server.replica.cluster import Cluster

pytestmark = pytest.mark.untimed

REFUSED = {
    "noise": Item(5, 1, 0, 0, b"\xc1 no message"),
    "an unknown tag": Item(5, 1, 0, 0, encode_message(Put("k", b"v")).replace(b"Put", b"Pot")),
    "a plugin's command without a session": Item(0, 0, 0, 0, encode_message(Put("k", b"v"))),
    "a transaction without a session": Item(0, 0, 0, 0, encode_message(Transaction(()))),
    "a barrier without a session": Item(0, 0, 0, 0, encode_message(Barrier())),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", REFUSED)
def test_a_command_that_no_replica_could_apply_never_enters_the_log(what: str) -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(2)
    with pytest.raises(InvalidCommand):
        leader.intake.propose([REFUSED[what]])
    end = leader.raft.log.last_index
    leader.frames_received("b", [wire.pack(wire.FORWARD, [pack_item(REFUSED[what])])])
    leader.turn()
    assert leader.raft.log.last_index == end, "nor when another replica forwards it"
    leader.intake.propose([Item(0, 0, 0, 0, encode_message(KeepAlive(())))])
    cluster.pump()
    assert leader.raft.log.last_index == end + 1


@pytest.mark.usefixtures("old_levels")
def test_a_field_of_a_later_level_stays_out_of_the_log_so_that_a_rollback_remains_possible() -> None:
    cluster = Cluster("abc")
    for node in cluster.nodes.values():
        node.max_level = 2
    leader = cluster.start().elect("a")
    cluster.tick(5)
    leader.intake.admission.admit(Item(5, 1, 0, 0, encode_message(Enqueue("q", b""))))
    with pytest.raises(InvalidCommand, match="uses the field more"):
        leader.intake.admission.admit(Item(5, 2, 0, 0, encode_message(Enqueue("q", b"", more=(b"",)))))


@pytest.mark.usefixtures("old_levels")
def test_a_message_of_a_later_level_stays_out_of_the_log_however_it_is_sent() -> None:
    cluster = Cluster("abc")
    for node in cluster.nodes.values():
        node.max_level = 2
    leader = cluster.start().elect("a")
    cluster.tick(5)
    leader.intake.admission.admit(Item(0, 0, 0, 0, encode_message(Retire("acme.counter"))))
    for message, level in ((SetQuota(0, False), 3), (NoteAbsence("b", 1, False), 4)):
        payload = encode_message(message)
        for session, sent in ((0, payload), (5, payload), (5, encode_message(Transaction((payload,))))):
            with pytest.raises(InvalidCommand, match=f"{message.tag} needs cluster level {level}"):
                leader.intake.admission.admit(Item(session, 1, 0, 0, sent))


def test_a_reelected_leader_continues_from_the_last_timestamp_in_its_log() -> None:
    """Another leader's entries overwrite those of a former leader.

    The former leader must read the timestamps of the new entries, and not assume that it wrote those entries itself.
    """
    cluster = Cluster("abc").start()
    first = cluster.elect("a")
    cluster.tick(2)
    nothing = Item(0, 0, 0, 0, encode_message(KeepAlive(())))
    cluster.drops = lambda sender, to, frame: "a" in (sender, to)
    for _ in range(5):
        first.intake.propose([nothing])
        cluster.pump()
    for letter in "bc":
        cluster[letter].raft.forget_leader()
    second = cluster.elect("b")
    for _ in range(3):
        cluster.tick(20)
        second.intake.propose([nothing])
        cluster.pump()
    cluster.drops = lambda sender, to, frame: to == "a" and is_heartbeat(frame)
    second.raft.forget_progress(first.roster.me)
    cluster.pump()
    cluster.drops = lambda sender, to, frame: to == "b" or is_heartbeat(frame)
    cluster.clock.now_ns += 50_000_000
    second.intake.propose([nothing])
    second.raft.send_withheld()
    cluster.pump()
    stamp = second.cluster_clock.stamp()[0]
    assert first.machine.state.now_ns < stamp, "the last entry is not committed"
    assert first.raft.log.last_index == second.raft.log.last_index
    assert first.log.store.read(stop := first.raft.log.last_index, stop + 1, 1)[0].kind is EntryKind.BATCH
    cluster.drops = lambda sender, to, frame: False
    for letter in "bc":
        cluster[letter].raft.become_follower(second.raft.term, None)
    assert cluster.elect("a").cluster_clock.stamp()[0] == stamp


def is_heartbeat(frame: bytes) -> bool:
    return frame[0] == wire.RAFT and isinstance(wire.decode_message(frame, "b", "a"), Heartbeat)


def test_a_full_queue_reports_what_it_refuses(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(2)
    monkeypatch.setattr(proposals, "MAX_QUEUED_ITEMS", 0)
    items = [Item(0, 0, 0, 0, encode_message(message)) for message in (Tick(), KeepAlive(()))]
    assert [item.message for item in leader.intake.propose(items)] == [Tick()]
    with pytest.raises(Overloaded):
        leader.propose_system(Tick())
    leader.frames_received("b", [wire.pack(wire.FORWARD, list(map(pack_item, items)))])
    leader.turn()
    assert "too full for 1 of 2 commands" in caplog.text
