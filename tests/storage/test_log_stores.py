"""Every log store passes the conformance suite, and those built on ``FileSystem`` survive a power cut at any step."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path

import pytest

from tauraft.storage.file_system import FileSystem
from tauraft.storage.log_store import LogStore
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing.log_store_suite import CHECKS, Home, Place, check_log_store, check_power_cuts


def small_log(directory: str, files: FileSystem | None = None) -> SegmentLog:
    """Return a log so small that it starts a new segment, and misses its cache, every few entries."""
    return SegmentLog(directory, files=files, segment_bytes=2048, first_segment_bytes=512, cache_bytes=600)


def small_segment_log(files: FileSystem) -> LogStore:
    files.make_directory("/log")
    files.sync_directory("/")
    return small_log("/log", files)


def place_of(kind: str, tmp_path: Path) -> Place:
    numbers = itertools.count()

    def new_home() -> Home:
        if kind == "segment, memory":
            files = MemoryFileSystem()
            return lambda: small_segment_log(files)
        directory = tmp_path / str(next(numbers))
        directory.mkdir()
        if kind == "segment, small":
            return lambda: small_log(str(directory))
        return lambda: SegmentLog(str(directory))

    return new_home


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
@pytest.mark.parametrize("kind", ["segment", "segment, small", "segment, memory"])
def test_the_segment_log_passes_the_conformance_checks(
    kind: str, check: Callable[[Place], None], tmp_path: Path
) -> None:
    check(place_of(kind, tmp_path))


def test_the_conformance_suite_rejects_a_log_that_loses_entries_on_restart() -> None:
    with pytest.raises(AssertionError, match="what_was_appended_is_there_after_a_restart"):
        check_log_store(lambda: lambda: small_segment_log(MemoryFileSystem()))


@pytest.mark.slow
def test_a_power_cut_at_any_operation_loses_nothing_acknowledged() -> None:
    assert check_power_cuts(small_segment_log) > 100
