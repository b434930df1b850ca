"""Tests what the segment log holds after resets, compactions and restarts, and which misplaced data it detects."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest

from tauraft.core import HardState
from tauraft.storage.file_system import read_whole
from tauraft.storage.log_store import LogCorrupt, StorageFailed
from tauraft.testing.log_store_suite import BOB, EVERYTHING, make_entries, make_meta
from tests.storage.segments import LogDisk, add, filled, path_of


@pytest.mark.parametrize("later", ["new segment", "compaction"])
def test_a_vote_that_was_stored_with_a_reset_outlasts_later_changes(later: str) -> None:
    disk, log = filled(0)
    log.reset_at(make_meta(10, 1), HardState(3, BOB, 10))
    add(log)
    if later == "compaction":
        log.compact_prefix(11)
    else:
        add(log)
    disk.reboot()
    disk.open_log()
    assert disk.recovered.hard_state == HardState(3, BOB, 10)


def test_entries_from_before_a_reset_are_not_read_from_the_cache() -> None:
    log = LogDisk().open_log(cache_bytes=1 << 20)
    log.append(make_entries(1, 3))
    log.reset_at(make_meta(4, 2))
    log.append(make_entries(5, 6, term=2))
    assert log.read(5, 6, EVERYTHING) == make_entries(5, 5, term=2)


def test_a_compaction_that_discards_nothing_keeps_the_record_of_the_snapshot() -> None:
    disk, log = filled(0)
    log.reset_at(make_meta(10, 1))
    log.compact_prefix(10)
    disk.reboot()
    disk.open_log()
    assert disk.recovered.snapshot == make_meta(10, 1)


@pytest.mark.parametrize("compacted", [1, 2, 3])
def test_a_log_opens_whole_after_its_first_segments_were_deleted(compacted: int) -> None:
    disk, log = filled(4)
    log.compact_prefix(compacted)
    log.close()
    assert disk.open_log().read(compacted + 1, 5, EVERYTHING) == make_entries(compacted + 1, 4, size=1200)


def test_entries_that_a_reset_discarded_stay_discarded_beyond_its_index() -> None:
    disk, log = filled(5, size=10)
    log.reset_at(make_meta(2, 2))
    disk.reboot()
    assert disk.open_log().last_index == 2


def test_entries_stay_replaced_when_the_segment_that_replaced_them_is_sealed() -> None:
    disk, log = filled(2)
    new = make_entries(2, 3, term=2, size=1200)
    for entry in new:
        log.append([entry])
    log.close()
    log = disk.open_log()
    assert log.read(2, log.last_index + 1, EVERYTHING) == new


def test_an_empty_entry_is_read_from_disk_with_a_limit_of_zero_bytes() -> None:
    _, log = filled(1, size=0)
    assert log.read(1, 2, 0) == make_entries(1, 1, size=0)


def test_a_log_opens_with_a_very_large_first_record() -> None:
    disk, log = filled(0)
    meta = replace(make_meta(10, 1), id=b"x" * 70_000)
    log.reset_at(meta)
    add(log)
    log.close()
    assert disk.open_log().last_index == 11


def test_open_rewrites_only_the_last_record() -> None:
    disk, log = filled(1)
    add(log, size=10)
    log.close()
    disk.written_bytes = 0
    disk.open_log()
    assert 10 < disk.written_bytes < 200


def test_no_entry_is_written_to_a_segment_whose_name_could_not_be_synced() -> None:
    disk, log = filled(1)
    disk.directory_error = OSError(errno.EMFILE, "too many open files", "/log")
    log.prepare()
    disk.directory_error = None
    add(log)
    disk.reboot()
    assert disk.open_log().last_index == 2


def test_a_directory_sync_that_fails_on_a_full_disk_stops_the_log() -> None:
    disk, log = filled(1)
    disk.directory_error = OSError(errno.ENOSPC, "no space left", "/log")
    with pytest.raises(StorageFailed):
        add(log)


def test_a_log_whose_only_record_is_damaged_is_not_taken_for_a_new_one() -> None:
    disk, log = filled(0)
    log.close()
    disk.flip(path_of(1), 40)
    with pytest.raises(LogCorrupt, match="first record"):
        disk.open_log()


def test_a_sealed_segment_that_ends_early_is_detected() -> None:
    disk, log = filled(2)
    log.close()
    other_disk, other = filled(0)
    other.append(make_entries(1, 1, size=1100))
    disk.open(path_of(1)).write(0, read_whole(other_disk, path_of(1)))
    with pytest.raises(LogCorrupt, match=r"synced.*Do not delete a segment"):
        disk.open_log()


def test_an_intact_entry_in_the_place_of_another_is_refused_when_read() -> None:
    disk, log = filled(3)
    disk.open(path_of(2)).write(0, read_whole(disk, path_of(3)))
    with pytest.raises(LogCorrupt, match="entry 2 is damaged"):
        log.read(2, 3, EVERYTHING)


def test_open_ignores_a_copy_of_a_segment_under_another_name() -> None:
    disk, log = filled(1)
    log.close()
    disk.open("/log/0000000001 copy.segment", create=True).write(0, read_whole(disk, path_of(1)))
    assert disk.open_log().last_index == 1


def test_open_detects_a_damaged_entry_in_a_segment_with_an_intact_index() -> None:
    disk, log = filled(2)
    log.close()
    disk.flip(path_of(1), 700)
    with pytest.raises(LogCorrupt, match="synced"):
        disk.open_log()
