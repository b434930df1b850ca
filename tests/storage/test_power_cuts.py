"""Cuts the power at each step of each kind of log change, and tries every combination of surviving unsynced data.

Each unsynced sector ends up with its old content, its new content, or the start of the new and the rest of the old
(SAFETY 45). Acknowledged changes must survive, and an unacknowledged change must be complete or absent. The log must
never mistake a torn write for corruption, so that the member can vote immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from random import Random

import pytest

from tauraft.core.messages import Entry, EntryKind, HardState
from tauraft.storage.file_system import SECTOR_BYTES
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing.log_store_suite import ALICE, BOB, Model, Step, make_entries, make_meta

pytestmark = pytest.mark.untimed

Life = Callable[[Model], Step]


def open_log(files: MemoryFileSystem) -> SegmentLog:
    return SegmentLog("/log", files=files, segment_bytes=2048, first_segment_bytes=2048, must_exist=True)


def a_log(sizes: tuple[int, ...]) -> tuple[MemoryFileSystem, Model]:
    """Return a synced disk whose log has one entry of each size, and the model of that log."""
    files, model = MemoryFileSystem(), Model()
    files.make_directory("/log")
    files.sync_directory("/")
    log = SegmentLog("/log", files=files, segment_bytes=2048, first_segment_bytes=2048)
    log.open()
    for index, size in enumerate(sizes, 1):
        for target in (log, model):
            target.append(make_entries(index, index, size=size), HardState(1, ALICE, index - 1))
    log.close()
    return files, model


def zeros(first: int, last: int, size: int) -> list[Entry]:
    """Return entries of zero bytes, which look like sectors that were never written."""
    return [Entry(index, 2, EntryKind.BATCH, bytes(size)) for index in range(first, last + 1)]


CHANGES: dict[str, tuple[tuple[int, ...], Step]] = {
    "a small append": ((100,), lambda log: log.append(make_entries(2, 2, term=2), HardState(2, BOB, 1))),
    "an append over sectors": ((100,), lambda log: log.append(make_entries(2, 2, term=2, size=1_200))),
    "an append of zeros": ((100,), lambda log: log.append(zeros(2, 3, 600), HardState(2, BOB, 1))),
    "an append that replaces": ((100, 20, 20), lambda log: log.append(make_entries(2, 2, term=2, size=500))),
    "a vote": ((330,), lambda log: log.save_hard_state(HardState(3, BOB, 1))),  # this frame's header spans two sectors
    "a new segment": ((800, 700), lambda log: log.append(zeros(3, 3, 900), HardState(2, BOB, 1))),
    "a new segment that replaces": ((800, 700), lambda log: log.append(make_entries(2, 3, term=2, size=600))),
    "a compaction": ((800, 700, 800), lambda log: log.compact_prefix(3)),
    "a snapshot's installation": ((800, 700), lambda log: log.reset_at(make_meta(90, 4), HardState(4, None, 90))),
}


def cuts(files: MemoryFileSystem, change: Step) -> Iterator[tuple[int, MemoryFileSystem]]:
    """Yield the disk after a power cut at each operation of ``change``, and finally after the complete change."""
    operation = 0
    while True:
        disk = files.copy()
        log = open_log(disk)
        log.open()
        disk.lose_power_after(operation)
        try:
            change(log)
        except PowerLost:
            yield operation, disk
        else:
            yield operation, disk
            return
        operation += 1


def outcomes(disk: MemoryFileSystem, halves: Sequence[int]) -> Iterator[MemoryFileSystem]:
    """Yield each state that the disk could have after a power cut, with and without unsynced directory entries."""
    at_stake = disk.unsynced_sectors()
    for has_names in (False, True):
        for sizes in product((0, *halves, SECTOR_BYTES), repeat=len(at_stake)):
            kept = disk.copy()
            for sector, size in zip(at_stake, sizes, strict=True):
                kept.write_back(sector, size)
            if has_names:
                kept.write_back_names("/log")
            kept.reboot()
            yield kept


def assert_holds(disk: MemoryFileSystem, acknowledged: Model, attempted: Model, where: object) -> None:
    log = open_log(disk)
    recovered = log.open()
    assert not recovered.is_tail_suspect, where
    found = [model for model in (attempted, acknowledged) if model.describes(log, recovered)]
    assert found, (where, recovered)
    # The recovered state must be durable and usable: it survives another write and another power cut.
    model = found[0].copy()
    for target in (log, model):
        target.append(make_entries(model.last_index + 1, model.last_index + 1, term=9), HardState(9, None, 0))
    disk.reboot()
    log = open_log(disk)
    assert model.describes(log, log.open()), where


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
def test_a_power_cut_loses_at_most_the_write_in_progress(name: str) -> None:
    sizes, change = CHANGES[name]
    files, acknowledged = a_log(sizes)
    attempted = acknowledged.copy()
    change(attempted)
    most = 0
    for operation, disk in cuts(files, change):
        at_stake = len(disk.unsynced_sectors())
        most = max(most, at_stake)
        halves = {1: range(1, SECTOR_BYTES, 5), 2: (40, 200, 480), 3: (200,), 4: (200,)}.get(at_stake, ())
        for number, kept in enumerate(outcomes(disk, halves)):
            assert_holds(kept, acknowledged, attempted, (name, operation, number))
    assert most, "something was at stake"


def test_a_large_write_is_torn_in_many_ways_and_never_looks_damaged() -> None:
    files, acknowledged = a_log((100,))
    entries = [Entry(2, 2, EntryKind.BATCH, Random(1).randbytes(30_000) + bytes(30_000)), *zeros(3, 9, 2_000)]
    attempted = acknowledged.copy()
    attempted.append(entries)
    for operation, disk in cuts(files, lambda log: log.append(entries)):
        for seed in range(20):
            kept = disk.copy()
            kept.reboot(Random(seed))
            assert_holds(kept, acknowledged, attempted, (operation, seed))
