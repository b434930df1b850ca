"""A backup is an ordinary tar file, and a damaged one is refused wherever the damage is."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import tarfile
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from tauraft.errors import InvalidArgument
from tauraft.storage.backup_file import BackupFile, BackupSource
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft.testing.log_store_suite import make_meta

CONTENT = Random(1).randbytes(3_000)


def new_store() -> SnapshotStore:
    files = MemoryFileSystem()
    files.make_directory("/snapshots")
    store = SnapshotStore("/snapshots", files=files)
    store.open()
    return store


@pytest.fixture
def backup() -> bytes:
    store = new_store()
    writer = store.begin(make_meta(7, 2))
    writer.add_file("rows.parquet")
    writer.write(CONTENT)
    writer.add_file("empty")
    meta = writer.commit(b"revision 9").meta
    source = BackupSource(store.find(meta.id), {"namespace": "/raft/app"}, 1_700_000_000)
    pieces, offset = [], 0
    while piece := source.read(offset, 700):
        pieces.append(piece)
        offset += len(piece)
    assert offset == source.size_bytes
    return b"".join(pieces)


def test_a_backup_is_a_standard_tar_file(backup: bytes) -> None:
    with tarfile.open(fileobj=io.BytesIO(backup)) as tar:
        assert tar.getnames() == ["about.json", "manifest", "rows.parquet", "empty"]
        page, rows = tar.extractfile("about.json"), tar.extractfile("rows.parquet")
        assert page is not None and rows is not None
        assert json.load(page) == {"format": 1, "namespace": "/raft/app"}
        assert rows.read() == CONTENT


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress])
def test_copy_into_restores_the_snapshot_from_a_plain_or_compressed_backup(
    tmp_path: Path, backup: bytes, compress: Callable[[bytes], bytes]
) -> None:
    path = tmp_path / "app.tar"
    path.write_bytes(compress(backup))
    found, store = BackupFile(path), new_store()
    meta = found.copy_into(store)
    reader = store.newest()
    assert reader is not None and reader.meta == meta
    assert (meta.index, reader.manifest.extra, reader.read(0, 9_999)) == (7, b"revision 9", CONTENT)


def test_a_damaged_backup_is_refused_cleanly_or_yields_the_intact_rows(tmp_path: Path, backup: bytes) -> None:
    path = tmp_path / "app.tar"
    end = backup.index(CONTENT) + len(CONTENT)
    for place in range(0, end, 97):
        changed = bytearray(backup)
        changed[place] ^= 0xFF
        for damaged in (bytes(changed), backup[:place]):
            path.write_bytes(damaged)
            store = new_store()
            try:
                BackupFile(path).copy_into(store)
            except InvalidArgument:
                assert not store.list()
            else:  # the damage hit only padding or tar metadata
                reader = store.newest()
                assert reader is not None and reader.read(0, 9_999) == CONTENT


def test_a_foreign_unreadable_or_newer_format_file_is_refused(tmp_path: Path) -> None:
    other = tmp_path / "other"
    with tarfile.open(other, "w") as tar:
        tar.add(__file__, "about.json")
    newer = tmp_path / "newer"
    page = tmp_path / "about.json"
    page.write_text('{"format": 2}')
    with tarfile.open(newer, "w") as tar:
        tar.add(page, "about.json")
    for path, says in ((other, "is not a tauraft backup"), (page, "is not a tauraft backup"), (newer, "has backup format 2"), (tmp_path, "cannot be read"), (tmp_path / "no", "cannot be read")):  # fmt: skip
        with pytest.raises(InvalidArgument, match=says) as refused:
            BackupFile(path)
        assert "\n" not in str(refused.value)


def test_a_file_of_zeros_is_refused_by_its_first_byte(tmp_path: Path) -> None:
    (path := tmp_path / "backup.tar").write_bytes(bytes(10_000))
    with pytest.raises(InvalidArgument, match="begins with a zero byte"):
        BackupFile(path)
