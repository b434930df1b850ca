"""Tests what a ``Ready`` asks the driver to write, to apply and to report."""

from __future__ import annotations

from collections.abc import Sequence

from tauraft.core.messages import (
    Append,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Index,
    InstallSnapshot,
    Role,
    RoleChange,
)
from tests.core.network import Disk, voters
from tests.core.scripted import (
    THREE,
    A,
    B,
    C,
    Scripted,
    change_entry,
    entries,
    follower,
    recipients,
    removal,
    snapshot,
    started,
)


def test_entries_are_synced_without_an_unchanged_hard_state() -> None:
    one = follower()
    one.step(Append, B, 0, 0, entries(1, 1), commit=0)
    ready = one.raft.ready()
    assert (ready.must_sync, ready.hard_state) == (True, None)


def test_a_new_commit_index_is_written_only_with_the_next_entries() -> None:
    one = follower([1])
    one.step(Heartbeat, B, commit=1)
    ready = one.raft.ready()
    assert ready.committed and not ready.must_sync
    one.step(Append, B, 1, 1, entries(2, 2), commit=1)
    assert one.raft.ready().hard_state == HardState(1, None, 1)


def test_a_snapshot_is_written_once_and_with_its_commit_index() -> None:
    one = follower()
    one.step(InstallSnapshot, B, snapshot(9))
    ready = one.raft.ready()
    assert (ready.snapshot, ready.hard_state, ready.must_sync) == (snapshot(9), HardState(1, None, 9), True)
    assert not one.raft.ready().must_sync


def test_a_membership_change_whose_commit_is_stored_needs_no_second_write() -> None:
    one = follower()
    one.step(Append, B, 0, 0, (change_entry(1, removal(C)),), commit=1)
    one.raft.persisted(one.raft.ready().number)
    ready = one.raft.ready()
    assert ready.committed and not ready.must_sync


def test_a_heartbeat_is_answered_at_once_after_the_write_of_its_term() -> None:
    one = follower()
    one.step(Heartbeat, B, commit=0)
    assert recipients(HeartbeatReply, one.raft.ready().messages_now) == [B]


def test_a_candidates_own_vote_does_not_wait_for_a_later_ready() -> None:
    one = started(membership=voters("a"))
    one.raft.campaign()
    with_vote = one.raft.ready()
    one.raft.ready()
    one.raft.persisted(with_vote.number)
    assert one.raft.is_leader


def test_a_change_of_the_leader_alone_is_reported_once() -> None:
    one = follower()
    one.raft.forget_leader()
    assert one.raft.has_ready()
    assert one.raft.ready().role_change == RoleChange(Role.FOLLOWER, 1, None)
    assert one.raft.ready().role_change is None


def test_a_change_of_the_term_alone_is_reported() -> None:
    one = follower()
    one.step(Heartbeat, B, commit=0, term=2)
    assert one.raft.ready().role_change == RoleChange(Role.FOLLOWER, 2, B)


def test_a_change_of_the_role_alone_is_reported() -> None:
    one = started()
    one.raft.campaign()
    assert one.raft.ready().role_change == RoleChange(Role.PRE_CANDIDATE, 0, None)


def test_a_leader_that_is_lost_and_found_between_two_readies_is_not_reported() -> None:
    one = follower()
    one.raft.forget_leader()
    one.step(Heartbeat, B, commit=0)
    assert one.raft.ready().role_change is None


def test_committed_entries_wait_while_applying_is_paused() -> None:
    one = follower([1])
    one.raft.pause_applying(True)
    one.receive(Heartbeat, B, commit=1)
    assert one.data == []
    one.raft.pause_applying(False)
    one.turn()
    assert one.data == [b"1"]


def test_entries_that_the_driver_takes_back_are_delivered_again() -> None:
    one = follower([1, 1, 1])
    one.step(Heartbeat, B, commit=3)
    committed = one.raft.ready().committed
    one.raft.applied(1)
    one.raft.log.take_back_unapplied()
    assert one.raft.ready().committed == committed[1:]


def test_an_entry_that_replaces_a_stored_one_is_not_applied_before_it_is_written() -> None:
    one = follower([1])
    one.step(Append, C, 0, 0, entries(1, 1, term=2), commit=1, term=2)
    ready = one.raft.ready()
    assert ready.committed == ()
    one.raft.persisted(ready.number)
    assert one.raft.ready().committed == entries(1, 1, term=2)


class UnreadableDisk(Disk):
    is_readable = False

    def entries(self, low: Index, high: Index, max_bytes: int) -> Sequence[Entry]:
        return super().entries(low, high, max_bytes) if self.is_readable else ()


def test_a_failed_read_of_committed_entries_is_retried_at_the_next_tick() -> None:
    disk = UnreadableDisk(THREE, [1])
    one = Scripted(A, disk)
    one.step(Heartbeat, B, commit=1)
    assert one.raft.ready().committed == ()
    assert not one.raft.has_ready()
    disk.is_readable = True
    one.wait()
    assert one.data == [b"1"]


def test_a_member_does_not_campaign_while_unreadable_entries_may_hold_a_membership_change() -> None:
    one = Scripted(A, UnreadableDisk(THREE, [1]))
    one.receive(Heartbeat, B, commit=1)
    assert one.campaign() == []
