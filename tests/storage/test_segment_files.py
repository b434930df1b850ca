"""Tests when the segment log creates, seals, closes and deletes its files."""

from __future__ import annotations

import pytest
from crc32c import crc32c

from tauraft.storage.file_system import read_whole
from tauraft.storage.log_store import StorageFull
from tauraft.storage.marked_file import MarkedFile
from tauraft.storage.segment_format import FrameKind, decode_frame
from tauraft.testing.log_store_suite import EVERYTHING, make_entries
from tests.storage.segments import LogDisk, add, filled, path_of


def test_a_closed_log_has_no_open_file_and_refuses_reads() -> None:
    disk, log = filled(3)
    log.prepare()
    log.read(1, 4, EVERYTHING)
    log.close()
    log.close()
    assert disk.open_paths == []
    assert log.bytes_after(0) == 0
    with pytest.raises(ValueError, match="not open"):
        log.read(1, 2, EVERYTHING)


def test_each_compaction_closes_and_deletes_the_segments_that_it_empties() -> None:
    disk, log = filled(3)
    for index, left in [(1, [2, 3]), (2, [3])]:
        log.read(index, index + 1, EVERYTHING)
        log.compact_prefix(index)
        assert (disk.segments(), disk.open_paths) == (left, [path_of(3)])


def test_open_deletes_compacted_segments_that_a_power_cut_brought_back() -> None:
    disk, log = filled(3)
    log.compact_prefix(2)
    disk.reboot()
    assert disk.segments() == [1, 2, 3]
    disk.open_log()
    assert disk.segments() == [3]


def test_open_deletes_a_segment_that_was_only_prepared() -> None:
    disk, log = filled(1)
    log.prepare()
    log.close()
    disk.open_log()
    assert disk.segments() == [1]


def test_open_deletes_the_empty_file_of_an_interrupted_first_start() -> None:
    disk = LogDisk()
    disk.open(path_of(1), create=True).close()
    disk.open_log()
    assert disk.segments() == [2]


def test_a_leftover_file_does_not_block_the_next_segment() -> None:
    disk, log = filled(1)
    disk.open(path_of(2), create=True).close()
    add(log)
    assert disk.segments() == [1, 2]


def test_the_size_of_the_entries_after_an_index_spans_segments() -> None:
    _, log = filled(3)
    assert [log.bytes_after(index) for index in range(4)] == pytest.approx([3600, 2400, 1200, 0], rel=0.15)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_full_segment_ends_with_an_index(restarts: bool) -> None:
    disk = LogDisk()
    log = disk.open_log(8192)
    log.append(make_entries(1, 200, size=1))
    if restarts:
        log.close()
        log = disk.open_log(8192)
    add(log, 30, size=100)
    data = MarkedFile(disk.open(path_of(1))).read(0, 8192)
    end, kind = 0, None
    while frame := decode_frame(data, end, 1, crc32c(data[:end])):
        end, kind = frame.end, frame.kind
    assert kind == FrameKind.INDEX


# Preparing the next segment.


def test_a_prepared_segment_costs_later_appends_nothing() -> None:
    disk, log = filled(1)
    log.prepare()
    for size, operations in [(10, 2), (10, 2), (1200, 3)]:  # a write and a sync, and at last the old segment's index
        before = disk.operations
        add(log, size=size)
        assert disk.operations - before == operations


def test_a_partly_prepared_segment_is_completed_before_its_first_write() -> None:
    disk = LogDisk()
    log = disk.open_log(300_000)
    add(log, 3, size=55_000)
    log.prepare()
    assert 0 < len(read_whole(disk, path_of(2))) < 300_000
    add(log, size=150_000)
    assert len(read_whole(disk, path_of(2))) == 300_000


def test_a_prepared_segment_that_is_too_small_is_closed_and_deleted() -> None:
    disk, log = filled(1)
    log.prepare()
    add(log, size=5000)
    assert (disk.segments(), disk.open_paths) == ([1, 3], [path_of(3)])


def test_after_a_full_disk_preparation_pauses_until_the_next_segment() -> None:
    disk, log = filled(1)
    disk.set_capacity(disk.used_bytes)
    log.prepare()
    disk.set_capacity(1 << 30)
    add(log, 2, size=10)
    assert disk.segments() == [1]
    add(log)
    log.prepare()
    assert len(disk.segments()) == 3


def test_a_failed_write_costs_only_one_new_segment() -> None:
    disk, log = filled(1, size=10)
    disk.fill_up_after(0)
    with pytest.raises(StorageFull):
        add(log, size=10)
    disk.make_room()
    add(log, 3, size=10)
    assert disk.segments() == [1, 2]
