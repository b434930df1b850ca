"""Rows survive a round trip through Parquet, in order and byte for byte, and other tools can read the files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import randbytes

import duckdb
import pytest

from tauraft.limits import MIB
from tauraft.storage.parquet import ROW_GROUP_BYTES, Row, TableReader, TableWriter
from tauraft.storage.snapshot_store import SnapshotCorrupt

ROWS = [
    ("acme.counter/counts", b"", b""),
    ("acme.counter/counts", b"\0", b"\n,'\""),
    ("acme.counter/counts", bytes(range(256)), b"-"),
    *(('o\'dd "näme", one', f"{number:05d}".encode(), b"v" * (number % 50)) for number in range(5000)),
    ("large", b"k", bytes(range(256)) * 20_000),
]


def write(path: Path) -> None:
    with path.open("xb") as file:
        writer = TableWriter(file.write)
        for start in range(0, len(ROWS), 1000):
            writer.add(ROWS[start : start + 1000])
        writer.finish()


def read(path: Path) -> Iterator[list[Row]]:
    content = path.read_bytes()
    file = TableReader(lambda offset, size: content[max(0, offset) : offset + size], len(content))
    return map(file.group, range(file.group_count))


def test_rows_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "it's a.parquet"
    write(path)
    assert [row for chunk in read(path) for row in chunk] == ROWS


def test_duckdb_reads_the_same_rows(tmp_path: Path) -> None:
    write(tmp_path / "rows.parquet")
    assert duckdb.sql(f"FROM '{tmp_path}/rows.parquet'").fetchall() == ROWS


def test_the_columns_are_table_key_and_value(tmp_path: Path) -> None:
    write(tmp_path / "rows.parquet")
    described = duckdb.sql(f"DESCRIBE SELECT * FROM '{tmp_path}/rows.parquet'").fetchall()
    assert [(name, kind) for name, kind, *_ in described] == [("table", "VARCHAR"), ("key", "BLOB"), ("value", "BLOB")]


def test_no_rows_make_an_empty_file(tmp_path: Path) -> None:
    path = tmp_path / "none.parquet"
    with path.open("xb") as file:
        TableWriter(file.write).finish()
    assert list(read(path)) == []


def test_large_rows_are_written_and_read_in_bounded_batches(tmp_path: Path) -> None:
    path, most = tmp_path / "large.parquet", ROW_GROUP_BYTES + MIB
    pieces = []
    with path.open("xb") as file:
        writer = TableWriter(lambda data: pieces.append(file.write(data)))
        for number in range(20):
            writer.add([("large", b"%d" % number, randbytes(MIB))])
            assert sum(pieces) > (number + 1) * MIB - most  # the writer buffers at most ``most`` bytes
        writer.finish()
    assert sum(pieces) > 20 * MIB and max(pieces) <= most
    sizes = [sum(len(value) for _, _, value in chunk) for chunk in read(path)]
    assert sum(sizes) == 20 * MIB and max(sizes) <= most


def test_repetitive_rows_are_compressed(tmp_path: Path) -> None:
    path = tmp_path / "many.parquet"
    with path.open("xb") as file:
        writer = TableWriter(file.write)
        writer.add(("acme.counter/counts", b"key-%d" % number, b"the same again") for number in range(20_000))
        writer.finish()
    assert path.stat().st_size < 200_000
    assert sum(len(chunk) for chunk in read(path)) == 20_000


@pytest.mark.parametrize("content", [b"", b"PAR1", b"no parquet at all" * 10])
def test_a_file_that_is_not_parquet_raises_snapshot_corrupt(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "bad.parquet"
    path.write_bytes(content)
    with pytest.raises(SnapshotCorrupt):
        list(read(path))
