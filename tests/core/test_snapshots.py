"""Tests when a leader offers a snapshot, how it continues afterwards, and how a follower installs one."""

from __future__ import annotations

import pytest

from tauraft.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Member,
    Message,
    SnapshotMeta,
    VoteRequest,
)
from tauraft.core.progress import ProgressState
from tests.core.network import voters
from tests.core.scripted import (
    THREE,
    TIMEOUT,
    B,
    C,
    D,
    Scripted,
    appended,
    elected,
    entries,
    follower,
    leader,
    only,
    recipients,
    snapshot,
)


def compacted() -> Scripted:
    """Return a leader of term 2 whose log begins after a snapshot at index 4. C has not answered yet."""
    one = elected([1] * 5)
    one.accepted_by(B, 6)
    one.disk.take_snapshot(4, THREE)
    return one


def report_empty_log(one: Scripted) -> list[Message]:
    return one.receive(AppendReply, C, ok=False, match=one.progress(C).next_index - 1)


def transferring() -> Scripted:
    one = compacted()
    assert recipients(InstallSnapshot, report_empty_log(one)) == [C]
    return one


def test_a_snapshot_that_leaves_a_gap_before_the_log_is_not_offered() -> None:
    one = compacted()
    one.disk.snapshot = snapshot(3)
    assert report_empty_log(one) == []


def test_a_member_gets_no_entries_during_a_transfer() -> None:
    one = transferring()
    assert appended(one.receive(HeartbeatReply, C) + one.propose(b"x"), C) == []


def test_late_replies_and_a_lost_connection_do_not_disturb_a_transfer() -> None:
    one = transferring()
    before = one.progress(C)
    one.raft.report_unreachable(C)
    assert one.receive(AppendReply, C, ok=False, match=4) == []
    assert one.progress(C) == before
    assert one.accepted_by(C, 3) == []
    assert one.progress(C).state is ProgressState.SNAPSHOT


def test_entries_are_pipelined_as_soon_as_the_snapshot_is_acknowledged() -> None:
    one = transferring()
    assert appended(one.accepted_by(C, 4) + one.propose(b"x"), C) == [[5], [6], [7]]
    assert one.progress(C).pending_snapshot == 0


@pytest.mark.parametrize(("ok", "kind"), [(True, Append), (False, InstallSnapshot)])
def test_after_a_transfer_the_leader_waits_for_a_reply_and_then_continues_or_retries(
    ok: bool, kind: type[Message]
) -> None:
    one = transferring()
    one.raft.report_snapshot(C, ok)
    assert not only(Message, one.propose(b"x"), C)
    assert [type(message) for message in one.receive(HeartbeatReply, C)] == [kind]


def test_an_offer_is_repeated_only_until_it_is_acknowledged() -> None:
    one = transferring()
    assert recipients(InstallSnapshot, one.wait(TIMEOUT)) == [C]
    one.accepted_by(C, 4)
    assert not only(InstallSnapshot, one.wait(TIMEOUT))


def test_an_offer_is_not_repeated_to_a_silent_member() -> None:
    one = transferring()
    one.wait(TIMEOUT)
    one.receive(HeartbeatReply, B)
    assert not only(InstallSnapshot, one.wait(TIMEOUT))


@pytest.mark.parametrize("member", [B, D], ids=["replicating", "unknown"])
def test_a_report_about_a_member_without_a_transfer_is_ignored(member: Member) -> None:
    one = leader()
    before = one.raft.status()
    one.raft.report_snapshot(member, ok=False)
    assert one.raft.status() == before


# The follower.


def test_a_follower_adopts_the_membership_of_a_snapshot() -> None:
    one = follower()
    one.receive(InstallSnapshot, B, SnapshotMeta(9, 1, voters("abd")))
    assert one.raft.membership == voters("abd")


def test_a_follower_does_not_campaign_until_its_snapshot_is_written() -> None:
    one = follower()
    one.step(InstallSnapshot, B, snapshot(9))
    assert not only(VoteRequest, one.campaign())
    assert only(VoteRequest, one.campaign())


def test_entries_after_a_snapshot_that_replaces_a_longer_log_are_written() -> None:
    one = follower([1] * 5)
    one.step(InstallSnapshot, C, snapshot(2, term=2), term=2)
    one.receive(Append, C, 2, 2, entries(3, 3, term=2), commit=2)
    assert tuple(one.disk.log) == entries(3, 3, term=2)


def test_entries_that_a_snapshot_replaces_no_longer_count_as_stored() -> None:
    one = follower([1] * 5)
    one.receive(InstallSnapshot, C, snapshot(2, term=2), term=2)
    assert one.raft.status().stable == 2


def test_a_snapshot_that_arrives_during_the_write_of_another_is_installed_by_its_own_write() -> None:
    one = follower()
    one.is_writing_at_once = False
    for index in (5, 9):
        one.receive(InstallSnapshot, B, snapshot(index))
    one.finish_write()
    assert one.raft.status().first_index == 10
    one.finish_write()
    assert one.disk.snapshot.index == one.raft.status().applied == 9


def test_entries_that_are_taken_back_are_not_delivered_while_a_snapshot_replaces_them() -> None:
    one = follower([1, 1])
    one.step(Heartbeat, B, commit=2)
    assert one.raft.ready().committed
    one.step(InstallSnapshot, B, snapshot(9))
    one.raft.log.take_back_unapplied()
    assert one.raft.ready().committed == ()
