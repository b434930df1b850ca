"""Tests how the history files recover from a crash, a flipped bit or a manual edit."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from pathlib import Path
from random import Random

import duckdb
import pytest

from tauraft.limits import MIB
from tauraft.server.sql import history
from tauraft.server.sql.history import HistoryEnd, HistoryFiles, _finished_blocks, seal_lines
from tauraft.storage.file_system import FileSystem, read_whole
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost
from tauraft.storage.parquet import first_and_last

DIRECTORY = "/projection"


def line(revision: int) -> bytes:
    return b'%d\t1000\tkv\t"k"\t\t"%s"\n' % (revision, b"v" * 50)


def opened(
    files: FileSystem, *, cluster: bytes = b"c", max_bytes: int = 1 << 20
) -> tuple[HistoryFiles, HistoryEnd | None]:
    def seal(source: str, target: str) -> None:
        file = files.open(target, create=True, exclusive=True)
        file.write(0, read_whole(files, source))
        file.close()

    history = HistoryFiles(DIRECTORY, cluster, files=files, max_bytes=max_bytes, seal=seal)
    return history, history.open()


@pytest.fixture
def disk() -> MemoryFileSystem:
    files = MemoryFileSystem()
    files.make_directory(DIRECTORY)
    files.sync_directory("/")
    return files


def begun(disk: FileSystem) -> HistoryFiles:
    history, stand = opened(disk)
    assert stand is None
    history.begin(HistoryEnd(0, 0), continues=False)
    return history


def test_a_reopened_history_continues_at_its_last_position(disk: MemoryFileSystem) -> None:
    history = begun(disk)
    history.append(line(1), HistoryEnd(1, 10))
    history.append(line(2) + line(3), HistoryEnd(4, 12))
    history.close()
    again, stand = opened(disk)
    assert stand == HistoryEnd(4, 12)
    again.append(line(5), HistoryEnd(5, 13))
    assert b"".join(again.live_lines()).count(b'\t"k"\t') == 4
    assert again.reach().start == 0


def test_synced_history_survives_a_power_cut(disk: MemoryFileSystem) -> None:
    history = begun(disk)
    history.append(line(1), HistoryEnd(1, 10))
    history.sync()
    history.append(line(2), HistoryEnd(2, 11))
    disk.reboot()
    _, stand = opened(disk)
    assert stand == HistoryEnd(1, 10)


def test_history_is_truncated_at_a_corrupt_block(disk: MemoryFileSystem) -> None:
    history = begun(disk)
    history.append(line(1), HistoryEnd(1, 10))
    at = len(b"".join(history.live_lines()))
    history.append(line(2), HistoryEnd(2, 11))
    history.append(line(3), HistoryEnd(3, 12))
    path = history.parts()[-1].path
    history.close()
    for offset in range(at, at + 60):
        disk.flip(path, offset)
        *_, (stand, size) = _finished_blocks(disk.open(path))
        assert (stand, size) == (HistoryEnd(1, 10), at), offset
        disk.flip(path, offset)
    disk.flip(path, at + 3)
    again, stand = opened(disk)
    assert stand == HistoryEnd(1, 10)
    assert [part.path for part in again.parts()] == [path]
    again.append(line(2), HistoryEnd(2, 11))
    assert again.open() == HistoryEnd(2, 11)


@pytest.mark.parametrize("content", [b"", b"\0" * 4096, b"garbage\n", b"1\t2\t#\t3\t4\t5\nxyz", b"9" * 100_000])
def test_a_history_file_full_of_garbage_counts_as_no_history(disk: MemoryFileSystem, content: bytes) -> None:
    history = begun(disk)
    path = history.parts()[-1].path
    history.close()
    file = disk.open(path)
    file.truncate(0)
    file.write(0, content)
    file.close()
    again, stand = opened(disk)
    assert stand is None
    again.begin(HistoryEnd(7, 7), continues=False)
    assert [part.start for part in again.parts()] == [7]


def test_another_clusters_history_is_removed(disk: MemoryFileSystem) -> None:
    history = begun(disk)
    history.append(line(1), HistoryEnd(1, 10))
    history.close()
    other, stand = opened(disk, cluster=b"other")
    assert stand is None
    assert other.parts() == []


def test_full_files_are_sealed_and_the_oldest_are_deleted(disk: MemoryFileSystem) -> None:
    history, _ = opened(disk, max_bytes=4 * 64 << 10)
    history.begin(HistoryEnd(0, 0), continues=False)
    revision = 0
    while revision < 10_000:
        history.append(b"".join(line(revision + n) for n in range(1, 101)), HistoryEnd(revision + 100, revision))
        revision += 100
        if history.is_full:
            history.begin(history.stand, continues=True)
    parts = history.parts()
    assert sum(part.size_bytes for part in parts) <= 5 * 64 << 10
    assert [part.is_sealed for part in parts] == [True] * (len(parts) - 1) + [False]
    assert history.reach().start == history.reach().dropped == parts[0].start
    assert parts[0].start > 0


def test_the_oldest_revision_moves_to_the_end_of_a_gap(disk: MemoryFileSystem) -> None:
    history = begun(disk)
    history.append(line(1), HistoryEnd(1, 10))
    history.begin(HistoryEnd(5, 20), continues=False)
    history.begin(HistoryEnd(5, 20), continues=True)
    assert history.reach().start == 5
    assert len(history.parts()) == 3


def test_a_power_cut_at_any_operation_loses_only_the_unsynced_tail(disk: MemoryFileSystem) -> None:
    """Everything that was synced survives. The result is a prefix of what was written, and accepts new appends."""
    for operations in range(1, 60):
        files = MemoryFileSystem()
        files.make_directory(DIRECTORY)
        files.sync_directory("/")
        synced = 0
        files.lose_power_after(operations)
        try:
            history, _ = opened(files)
            history.begin(HistoryEnd(0, 0), continues=False)
            for revision in range(1, 9):
                history.append(line(revision), HistoryEnd(revision, revision))
                if revision % 2 == 0:
                    history.sync()
                    synced = revision
                if revision % 3 == 0:
                    history.begin(history.stand, continues=True)
                    synced = revision
        except PowerLost:
            pass
        files.reboot(Random(operations))
        again, stand = opened(files)
        if stand is None:
            assert synced == 0, operations
            again.begin(HistoryEnd(0, 0), continues=False)
        else:
            assert synced <= stand.revision <= 8, operations
        found = b"".join(read_whole(files, part.path) for part in again.parts())
        revisions = [int(one.split(b"\t")[0]) for one in found.splitlines() if b"\t#\t" not in one]
        assert revisions == list(range(1, again.stand.revision + 1)), operations
        again.append(line(99), HistoryEnd(99, 99))
        again.close()


def test_a_full_file_becomes_parquet_of_the_same_changes(tmp_path: Path) -> None:
    """The file is converted a few megabytes at a time. Here the second change alone is larger than one batch."""
    source, target = tmp_path / "live.tsv", tmp_path / "sealed.parquet"
    long = '"' + "é" * MIB + '"'
    changes = [
        (7, 100, "kv", '"a"', None, "1"),
        (8, 101, "kv", '"a"', "1", long),
        ((1 << 64) - 1, 102, "kv", '"a"', long, None),
    ]
    lines = ["6\t99\t#\t0\t0\t1"] + [
        "\t".join("" if field is None else str(field) for field in change) for change in changes
    ]
    source.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    seal_lines(str(source), str(target))
    sealed = duckdb.sql(f"SELECT * FROM '{target}'")
    assert list(map(str, sealed.types)) == ["UBIGINT", "BIGINT", *["VARCHAR"] * 4]
    assert sealed.columns == ["revision", "at", "view", "key", "old", "new"]
    assert sealed.fetchall() == changes
    groups = duckdb.sql(f"SELECT count(DISTINCT row_group_id) FROM parquet_metadata('{target}')").fetchall()
    assert groups == [(2,)]


def test_a_file_without_changes_becomes_an_empty_parquet_file(tmp_path: Path) -> None:
    (tmp_path / "live.tsv").write_text("6\t99\t#\t0\t0\t1\n")
    seal_lines(f"{tmp_path}/live.tsv", f"{tmp_path}/sealed.parquet")
    assert duckdb.sql(f"SELECT * FROM '{tmp_path}/sealed.parquet'").fetchall() == []


@pytest.mark.parametrize("compress", [history.compress, zlib.compress], ids=["default", "fallback"])
def test_a_sealed_file_is_compressed_and_readable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compress: Callable[..., bytes]
) -> None:
    monkeypatch.setattr(history, "compress", compress)
    source, target = tmp_path / "lines.tsv", tmp_path / "lines.parquet"
    changes = [(revision, f"row {revision} " * 20) for revision in range(1, 2_001)]
    source.write_text("".join(f"{revision}\t0\tkv\tkey\t\t{new}\n" for revision, new in changes))
    history.seal_lines(str(source), str(target))
    sealed = target.read_bytes()
    assert len(sealed) < source.stat().st_size // 4
    assert first_and_last(lambda offset, size: sealed[offset : offset + size], len(sealed)) == (1, 2_000)
    with duckdb.connect(config={"threads": 1}) as reader:
        assert reader.execute("SELECT revision, new FROM read_parquet(?)", [str(target)]).fetchall() == changes
