"""Tests that opening a log checks all the unused space of its segments, and reads it only once (SAFETY 23)."""

from __future__ import annotations

from contextlib import closing

import pytest

from tauraft.storage.file_system import SECTOR_BYTES
from tauraft.storage.log_store import LogCorrupt
from tauraft.storage.marked_file import DATA_BYTES, SCAN_BYTES, MarkedFile, room_in
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_format import FRAME_OVERHEAD, HEADER_BYTES, FrameKind, encode_frame, position
from tauraft.storage.segment_log import SegmentLog

SIZE = 8 * SCAN_BYTES
SEGMENT = "/log/0000000001.segment"


def open_and_close(files):
    with closing(SegmentLog("/log", files=files, first_segment_bytes=SIZE)) as log:
        log.open()


@pytest.fixture
def files():
    files = MemoryFileSystem()
    files.make_directory("/log")
    open_and_close(files)
    return files


@pytest.mark.parametrize("offset", [room_in(SCAN_BYTES) - 5, room_in(4 * SCAN_BYTES), room_in(SIZE) - FRAME_OVERHEAD])
def test_a_record_after_a_long_run_of_zeros_shows_that_synced_records_are_lost(files, offset):
    with closing(MarkedFile(files.open(SEGMENT))) as file:
        file.write(offset, encode_frame(FrameKind.STATE, [], 0, 1, offset, 0, position(1, offset)))
    with pytest.raises(LogCorrupt, match=f"later record at byte {offset} "):
        open_and_close(files)


@pytest.mark.parametrize("size", [SIZE, SIZE - 3])
@pytest.mark.parametrize("offset", [SCAN_BYTES - 2, SCAN_BYTES - 1, SCAN_BYTES, 5 * SCAN_BYTES - 1, SIZE - 4])
def test_only_trailing_zeros_are_left_out(files, offset, size):
    with closing(files.open(SEGMENT)) as file:
        file.truncate(size)
        file.write(offset, b"\1")
        data, marks = MarkedFile(file).read_used()
        all_data, all_marks = MarkedFile(file).read(0, size), file.read(0, size)[DATA_BYTES::SECTOR_BYTES]
    assert data.ljust(len(all_data), b"\0") == all_data and marks.ljust(len(all_marks), b"\0") == all_marks
    assert data == all_data or data.endswith(bytes(HEADER_BYTES))


def test_opening_reads_a_segment_once(files, monkeypatch):
    with closing(files.open(SEGMENT)) as file:
        sizes, read = [], type(file).read
    monkeypatch.setattr(type(file), "read", lambda self, offset, size: sizes.append(size) or read(self, offset, size))
    open_and_close(files)
    assert SIZE <= sum(sizes) <= SIZE + SECTOR_BYTES, "only the first and the last record are read again"
