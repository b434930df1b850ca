"""Tests the view that joins the log on disk with its tail in memory, and the limits of that tail."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tauraft.core.log import CommittedEntryConflict, RaftLog, Unavailable
from tauraft.core.messages import (
    Append,
    Entry,
    Heartbeat,
    Index,
    InstallSnapshot,
)
from tests.core.network import Disk
from tests.core.scripted import (
    THREE,
    A,
    B,
    C,
    Scripted,
    change_entry,
    entries,
    removal,
    snapshot,
)

MEBIBYTE = bytes(1 << 20)
EVERYTHING = 1 << 40


def log_of(*terms: int, commit: Index = 0) -> RaftLog:
    return RaftLog(Disk(THREE, terms), commit, applied=0)


def test_terms_are_known_for_stored_and_unwritten_entries() -> None:
    log = log_of(1)
    log.append(entries(2, 2, term=2) + entries(3, 3, term=3))
    assert [log.term(index) for index in range(4)] == [0, 1, 2, 3]
    with pytest.raises(Unavailable):
        log.term(4)


def test_a_read_may_fill_its_byte_limit_exactly() -> None:
    log = log_of()
    log.append(entries(1, 3))
    assert tuple(log.entries(1, 4, max_bytes=2)) == entries(1, 2)


@pytest.mark.parametrize(("term", "found"), [(0, (0, 0)), (2, (3, 2)), (3, (3, 2)), (4, (4, 4))])
def test_the_search_for_a_match_skips_only_entries_of_later_terms(term: int, found: tuple[int, int]) -> None:
    assert log_of(1, 2, 2, 4).last_match_below(4, term) == found


def test_the_last_committed_entry_cannot_be_replaced() -> None:
    with pytest.raises(CommittedEntryConflict):
        log_of(1, 1, commit=2).append_after(1, 1, entries(2, 2, term=2))


def test_a_conflict_on_disk_also_discards_the_entries_in_memory() -> None:
    log = log_of(1, 1)
    log.append(entries(3, 4))
    log.append_after(1, 1, entries(2, 2, term=2))
    assert log.next_write(1) == (entries(2, 2, term=2), None)


def test_the_commit_index_advances_only_forwards_and_within_the_log() -> None:
    log = log_of(1, 1, commit=1)
    assert [log.commit_to(index) for index in (0, 1, 9)] == [False, False, True]
    assert log.commit == 2


def test_uncommitted_entries_are_not_offered_for_applying() -> None:
    log = log_of(1, 1, commit=1)
    assert [entry.index for entry in log.next_committed(EVERYTHING)] == [1]
    assert not log.has_committed()


def test_an_unapplied_membership_change_is_found_behind_stored_entries_once_it_is_committed() -> None:
    log = log_of(1, 1, commit=2)
    log.append([change_entry(3, removal(C))])
    assert not log.has_unapplied_config()
    log.commit_to(3)
    assert log.has_unapplied_config()


def test_a_snapshot_needs_writing_from_its_arrival_until_it_is_handed_to_the_driver() -> None:
    log = log_of()
    assert not log.has_snapshot_to_write()
    log.restore(snapshot(9))
    assert log.has_snapshot_to_write()
    log.next_write(1)
    assert not log.has_snapshot_to_write()


# The cache.


class WatchedDisk(Disk):
    reads = 0

    def entries(self, low: Index, high: Index, max_bytes: int) -> Sequence[Entry]:
        self.reads += 1
        return super().entries(low, high, max_bytes)


class Cache:
    """A follower's log, which shows by its disk reads which entries it keeps in memory."""

    def __init__(self, terms: Sequence[int] = ()) -> None:
        self.disk = WatchedDisk(THREE, terms)
        self.member = Scripted(A, self.disk, max_committed_bytes_per_ready=EVERYTHING)
        self.log = self.member.raft.log

    def store(self, new: tuple[Entry, ...], commit: Index) -> None:
        before = new[0].index - 1
        self.member.receive(Append, B, before, self.log.term(before), new, commit, term=new[0].term)

    def holds(self, index: Index) -> bool:
        reads = self.disk.reads
        assert [entry.index for entry in self.log.entries(index, index + 1, EVERYTHING)] == [index]
        return self.disk.reads == reads


@pytest.mark.parametrize(("count", "data"), [(512, b"x"), (8, MEBIBYTE)], ids=["entries", "bytes"])
def test_applied_entries_are_evicted_once_the_cache_exceeds_a_limit(count: int, data: bytes) -> None:
    cache = Cache()
    cache.store(entries(1, count, data=data), commit=count)
    assert cache.holds(1)
    cache.store(entries(count + 1, count + 1), commit=count)
    assert not cache.holds(count)
    assert cache.holds(count + 1)


def test_small_entries_are_evicted_only_when_most_of_the_cache_can_go() -> None:
    cache = Cache()
    cache.store(entries(1, 600), commit=300)
    assert cache.holds(1)
    cache.member.receive(Heartbeat, B, commit=301)
    assert not cache.holds(301)


def test_large_entries_are_evicted_as_soon_as_they_are_applied() -> None:
    cache = Cache()
    cache.store(entries(1, 9, data=MEBIBYTE), commit=1)
    assert not cache.holds(1)
    assert cache.holds(2)


def test_a_full_cache_keeps_its_entries_while_earlier_ones_are_unapplied() -> None:
    cache = Cache([1, 1])
    cache.store(entries(3, 11, data=MEBIBYTE), commit=0)
    assert all(map(cache.holds, range(3, 12)))


@pytest.mark.parametrize("cause", ["eviction", "conflict on disk", "conflict in memory", "snapshot"])
def test_entries_that_left_the_cache_no_longer_count_towards_its_limit(cause: str) -> None:
    cache = Cache([1])
    cache.store(entries(2, 11, data=MEBIBYTE), commit=11 if cause == "eviction" else 0)
    if cause == "snapshot":
        cache.member.receive(InstallSnapshot, B, snapshot(20))
    index = {"conflict on disk": 1, "conflict in memory": 3}.get(cause, cache.log.last_index + 1)
    cache.store(entries(index, index, term=2), commit=index)
    assert cache.holds(index)
