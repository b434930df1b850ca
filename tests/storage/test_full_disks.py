"""Fills the disk at each step of each kind of log change (SAFETY 32).

The simulated disk needs space even to overwrite data, like a copy-on-write file system. However much of the change
reached the disk, no acknowledged data may be lost or hidden after space is freed, the power fails, or both.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from tauraft.core.messages import HardState
from tauraft.storage.log_store import StorageFull
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing.log_store_suite import ALICE, BOB, Model, Step, make_entries, make_meta

CHANGES: dict[str, Step] = {
    "an append": lambda log: log.append(make_entries(4, 4, term=2), HardState(2, BOB, 3)),
    "an append that begins a segment": lambda log: log.append(
        make_entries(4, 5, term=2, size=500), HardState(2, BOB, 3)
    ),
    "one that replaces as well": lambda log: log.append(make_entries(2, 5, term=2, size=400)),
    "one of several segments' size": lambda log: log.append(make_entries(4, 9, size=900)),
    "a compaction": lambda log: log.compact_prefix(2),
    "a snapshot's installation": lambda log: log.reset_at(make_meta(90, 4), HardState(4, None, 90)),
}

LATER: tuple[Step, ...] = (
    lambda log: log.append(make_entries(4, 4, term=3, size=10), HardState(3, None, 4)),
    lambda log: log.compact_prefix(1),
    lambda log: log.append(make_entries(5, 5, term=3, size=10), HardState(3, None, 5)),
)


def open_log(files: MemoryFileSystem, *, must_exist: bool = True) -> SegmentLog:
    return SegmentLog("/log", files=files, segment_bytes=2048, first_segment_bytes=2048, must_exist=must_exist)


def a_full_disk(change: Step) -> Iterator[tuple[str, MemoryFileSystem, SegmentLog, Model]]:
    """Run ``change`` with the disk filling up at each of its operations in turn, and yield each resulting state."""
    for operation in range(100):
        for written in (0, 60, 700, 1 << 20):
            files, model = MemoryFileSystem(), Model()
            files.make_directory("/log")
            files.sync_directory("/")
            log = open_log(files, must_exist=False)
            log.open()
            for index in (1, 2, 3):
                for target in (log, model):
                    target.append(make_entries(index, index, size=430), HardState(1, ALICE, index - 1))
            files.fill_up_after(operation, written)
            before = files.operations
            try:
                change(log)
            except StorageFull:
                yield f"full at operation {operation}, with {written} bytes written", files, log, model
            else:
                if files.operations - before <= operation:
                    assert operation, "a change is on disk when it returns"
                    return


def assert_reopens_as(files: MemoryFileSystem, models: list[Model], where: str) -> Model:
    log = open_log(files)
    recovered = log.open()
    assert not recovered.is_tail_suspect, where
    found = [model for model in models if model.describes(log, recovered)]
    assert found, (where, recovered)
    return found[0]


@pytest.mark.parametrize("name", CHANGES)
def test_an_operation_that_failed_on_a_full_disk_can_be_retried(name: str) -> None:
    change = CHANGES[name]
    for where, files, log, model in a_full_disk(change):
        assert log.read(1, log.last_index + 1, 1 << 20) == model.entries
        files.make_room()
        for target in (log, model):
            change(target)
        files.reboot()
        assert_reopens_as(files, [model], where)


@pytest.mark.parametrize("name", CHANGES)
def test_writes_after_a_full_disk_error_survive_a_power_cut(name: str) -> None:
    """The next write may differ from the failed one, and a smaller write may even fit on the full disk."""
    for where, files, log, model in a_full_disk(CHANGES[name]):
        if files.operations % 2:
            files.make_room()
        for step in LATER:
            try:
                step(log)
            except StorageFull:
                files.make_room()
                step(log)
            step(model)
            for seed in range(4):  # a power cut may also bring back deleted files
                disk = files.copy()
                disk.reboot(Random(seed))
                assert_reopens_as(disk, [model], f"{where}, seed {seed}")


@pytest.mark.parametrize("name", CHANGES)
def test_a_power_cut_after_a_full_disk_error_is_not_reported_as_corruption(name: str) -> None:
    """Bytes from the write that failed on the full disk may remain where the next write would have gone."""
    change = CHANGES[name]
    for where, files, log, model in a_full_disk(change):
        files.make_room()
        attempted, following = model.copy(), model.copy()
        change(attempted)
        following.append(make_entries(4, 4, term=3, size=600))
        files.lose_power_after(1)  # power fails between the write and its sync
        with suppress(PowerLost):
            log.append(make_entries(4, 4, term=3, size=600))
        for seed in range(4):
            disk = files.copy()
            disk.reboot(Random(seed))
            assert_reopens_as(disk, [model, attempted, following], f"{where}, seed {seed}")


@pytest.mark.parametrize("name", CHANGES)
def test_a_crash_with_a_full_disk_loses_nothing_acknowledged(name: str) -> None:
    change = CHANGES[name]
    for where, files, _, model in a_full_disk(change):
        attempted = model.copy()
        change(attempted)
        for seed in range(6):
            disk = files.copy()
            disk.make_room()
            if seed:
                disk.reboot(Random(seed))
            found = assert_reopens_as(disk, [model, attempted], where)
            disk.reboot()
            assert_reopens_as(disk, [found], where)


def test_without_descriptors_the_log_waits_as_on_a_full_disk(tmp_path: Path) -> None:
    """The application may have used up the file descriptors, and that must not stop its node."""
    log = SegmentLog(str(tmp_path), segment_bytes=2048, first_segment_bytes=2048, must_exist=False)
    log.open()
    refused = list[str]()
    limit, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    for index in range(1, 30):
        entry = make_entries(index, index, size=430)
        first_free = os.dup(0)
        os.close(first_free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (first_free, most))
        try:
            log.append(entry)
        except StorageFull as full:
            refused.append(str(full))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, most))
        if log.last_index < index:
            log.append(entry)
    assert refused and all("no file can be opened" in said for said in refused)
    log.close()
    again = SegmentLog(str(tmp_path), must_exist=True)
    again.open()
    assert [entry.index for entry in again.read(1, 30, 1 << 20)] == list(range(1, 30))
    again.close()
