"""Transient errors are not corruption: storage recovers once descriptors and memory are available (SAFETY 32)."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tauraft.core.log import RaftLog
from tauraft.core.messages import Entry, EntryKind, Membership, SnapshotMeta
from tauraft.server.replica.stored_log import StoredLog
from tauraft.storage.file_system import File, RealFileSystem
from tauraft.storage.log_store import StorageFailed, StorageFull
from tauraft.storage.segment_log import SegmentLog
from tauraft.storage.snapshot_store import SnapshotStore

TRANSIENT = [errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EINTR, errno.EAGAIN]
KIND = next(iter(EntryKind))


class Exhausted(RealFileSystem):
    """A file system that fails to open files and sync directories while ``refusal`` holds an errno."""

    refusal: int | None = None

    def open(self, path: str, **how: Any) -> File:
        self._refuse(path)
        return super().open(path, **how)

    def sync_directory(self, path: str) -> None:
        self._refuse(path)
        super().sync_directory(path)

    def _refuse(self, path: str) -> None:
        if self.refusal is not None:
            raise OSError(self.refusal, os.strerror(self.refusal), path)

    @contextmanager
    def exhausted(self, refusal: int) -> Iterator[None]:
        self.refusal = refusal
        yield
        self.refusal = None


@pytest.fixture
def files() -> Exhausted:
    return Exhausted()


def log_of(path: Path, files: Exhausted, last: int = 59) -> SegmentLog:
    log = SegmentLog(str(path), files=files, first_segment_bytes=64 << 10, segment_bytes=64 << 10, cache_bytes=1 << 10)
    log.open()
    for index in range(1, last + 1):
        log.append([Entry(index, 1, KIND, b"x" * 8000)])
    return log


@pytest.mark.parametrize("refusal", TRANSIENT)
def test_the_log_recovers_from_transient_read_and_write_errors(tmp_path: Path, files: Exhausted, refusal: int) -> None:
    log = log_of(tmp_path, files)
    with files.exhausted(refusal):
        with pytest.raises(StorageFull):
            log.read(1, 3, 1 << 20)
        with pytest.raises(StorageFull):
            for _ in range(20):  # until a new segment is needed
                log.append([Entry(log.last_index + 1, 1, KIND, b"y" * 8000)])
    index = log.last_index + 1
    log.append([Entry(index, 1, KIND, b"z")])
    assert [entry.index for entry in log.read(1, 3, 1 << 20)] == [1, 2]
    log.close()
    again = SegmentLog(str(tmp_path))
    assert again.open().last_index == index
    again.close()


def test_an_append_can_be_retried_after_emfile_in_a_directory_sync(
    tmp_path: Path, files: Exhausted, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = log_of(tmp_path, files, last=3)
    sync, refused = files.sync_directory, []

    def refuse_once(path: str) -> None:
        if not refused:
            refused.append(path)
            raise OSError(errno.EMFILE, "too many", path)
        sync(path)

    monkeypatch.setattr(files, "sync_directory", refuse_once)
    for index in range(4, 30):
        try:
            log.append([Entry(index, 1, KIND, b"x" * 8000)])
        except StorageFull:
            log.append([Entry(index, 1, KIND, b"x" * 8000)])
    assert refused and log.last_index == 29
    log.close()


def test_a_failed_sync_is_fatal_even_with_a_transient_errno(
    tmp_path: Path, files: Exhausted, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = log_of(tmp_path, files, last=3)

    def fail(*_: int) -> None:
        raise OSError(errno.ENOMEM, "no memory")

    with monkeypatch.context() as patched:
        patched.setattr("fcntl.fcntl" if sys.platform == "darwin" else "os.fdatasync", fail)
        with pytest.raises(StorageFailed):
            log.append([Entry(4, 1, KIND, b"x")])
    with pytest.raises(StorageFailed):
        log.append([Entry(4, 1, KIND, b"x")])
    log.close()


def test_the_core_waits_for_entries_that_cannot_be_read_now(tmp_path: Path, files: Exhausted) -> None:
    store = log_of(tmp_path, files)
    log = RaftLog(StoredLog(store, SnapshotMeta(0, 0, Membership(()))), commit=59, applied=0)
    with files.exhausted(errno.EMFILE):
        assert log.next_committed(1 << 20) == () and not log.has_committed()
        assert log.has_unapplied_config(), "it cannot be excluded"
    assert not log.has_committed(), "not before the next tick"
    log.read_again()
    assert log.next_committed(1 << 20)[0].index == 1
    store.close()


def test_newest_raises_on_a_transient_error_instead_of_using_an_older_snapshot(
    tmp_path: Path, files: Exhausted
) -> None:
    store = SnapshotStore(str(tmp_path), files=files)
    for index in (1, 2):
        writer = store.begin(SnapshotMeta(index, 1, Membership(())))
        writer.add_file("a")
        writer.write(b"content")
        writer.commit()
    with files.exhausted(errno.EMFILE), pytest.raises(StorageFull):
        store.newest()
    newest = store.newest()
    assert newest is not None and newest.meta.index == 2
    newest.close()
