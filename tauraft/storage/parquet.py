"""A minimal Parquet writer and reader, for snapshots and history files that other tools can read too.

The writer keeps only one *row group* in memory, which has about ``ROW_GROUP_BYTES`` (or more, if a single row is
larger). DuckDB is not used for writing, because its COPY buffers at least 2,048 rows whatever their size; it needed 750
MB for 150 rows of 1 MiB. The writer uses only the simplest parts of the format: one page per column in each row group,
length-prefixed values, and gzip where it saves space.

A snapshot has the columns ``"table"`` VARCHAR, ``key`` BLOB and ``value`` BLOB. The reader understands only snapshots
that this module wrote. DuckDB could read any Parquet file, but loading it would add 0.2 s and 40 MB to each start of a
node.

All functions are synchronous and meant for a worker thread. The size of a row group is chosen so that other threads
wait at most a few milliseconds for the GIL. Larger row groups would hold the GIL for longer. Much smaller row groups
would also starve other threads, because the worker would release the GIL and reacquire it before a waiting thread could
wake up.

Parquet encodes its metadata with Thrift's compact protocol (https://parquet.apache.org/docs/file-format/metadata/).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from operator import itemgetter
from struct import Struct, error as StructError, pack
from typing import Any, Final, TypeAlias

from tauraft.limits import SNAPSHOT_WRITE_BYTES
from tauraft.records import dataclass
from tauraft.storage.snapshot_store import SnapshotCorrupt

Row: TypeAlias = tuple[str, bytes, bytes]  # table, key, value
ROW_GROUP_BYTES: Final = SNAPSHOT_WRITE_BYTES
ROW_GROUP_ROWS: Final = 8_192
SAMPLE_BYTES: Final = 64 << 10
SMALL_BYTES: Final = 1 << 10  # gzip has a fixed startup cost of 0.2 ms, so smaller pages are not compressed
_MAGIC = b"PAR1"
_length, _length_at = Struct("<I").pack, Struct("<I").unpack_from

# Thrift's field types, and Parquet's enum values.
_TRUE, _FALSE, _I16, _I32, _I64, _BINARY, _LIST, _STRUCT = 1, 2, 4, 5, 6, 8, 9, 12
_INT64, _BYTE_ARRAY, _UTF8, _UINT_64, _DATA_PAGE = 2, 6, 0, 14, 0
_PLAIN, _RLE = 0, 3
_UNCOMPRESSED, _GZIP = 0, 2


class Kind(Enum):
    """The type of a Parquet column, as a pair of physical type and converted type. The comments give the SQL names."""

    INTEGER = (_INT64, None)  # BIGINT
    UNSIGNED = (_INT64, _UINT_64)  # UBIGINT
    BYTES = (_BYTE_ARRAY, None)  # BLOB
    TEXT = (_BYTE_ARRAY, _UTF8)  # VARCHAR; values must already be encoded


@dataclass(frozen=True, slots=True)
class Column:
    name: str
    kind: Kind
    is_optional: bool = False  # an empty value is NULL


class ParquetWriter:
    """Writes a Parquet file through the ``write`` callback. Call ``add_group`` for each row group, then ``finish``.

    A page is compressed if a sample of it shrinks to less than ``max_ratio`` of its size. ``compress`` must work like
    ``zlib.compress``.
    """

    def __init__(
        self,
        write: Callable[[bytes], object],
        columns: Sequence[Column],
        *,
        max_ratio: float = 0.9,
        compress: Callable[..., bytes] = zlib.compress,
    ) -> None:
        self._write, self._max_ratio, self._compress = write, max_ratio, compress
        self._columns = columns
        self._offset = 0
        self._groups: list[bytes] = []  # the encoded metadata of each row group
        self.row_count = 0
        self._put(_MAGIC)

    def add_group(self, values: Sequence[Sequence[Any]]) -> None:
        """Write a row group. ``values`` holds one sequence per column, and all sequences must have the same length."""
        start, size = self._offset, 0
        chunks = []
        for column, those in zip(self._columns, values, strict=True):
            described, chunk_size = self._put_column(column, those)
            chunks.append(described)
            size += chunk_size
        count = len(values[0])
        self._groups.append(
            _struct(
                (1, _LIST, _list(_STRUCT, chunks)),
                (2, _I64, _int(size)),
                (3, _I64, _int(count)),
                (5, _I64, _int(start)),
            )
        )
        self.row_count += count

    def finish(self, tags: Iterable[str] = ()) -> None:
        """Write the footer. Each of ``tags`` becomes a key of the file's metadata, without a value."""
        keys = [_struct((1, _BINARY, _binary(tag))) for tag in tags]
        metadata = [(5, _LIST, _list(_STRUCT, keys))] if keys else []
        columns = []
        for column in self._columns:
            stored_as, means = column.kind.value
            described = [
                (1, _I32, _int(stored_as)),
                (3, _I32, _int(column.is_optional)),
                (4, _BINARY, _binary(column.name)),
            ]
            if means is not None:
                described.append((6, _I32, _int(means)))
            columns.append(_struct(*described))
        root = _struct((4, _BINARY, _binary("rows")), (5, _I32, _int(len(columns))))
        footer = _struct(
            (1, _I32, _int(1)), (2, _LIST, _list(_STRUCT, [root, *columns])), (3, _I64, _int(self.row_count)),
            (4, _LIST, _list(_STRUCT, self._groups)), *metadata, (6, _BINARY, _binary("tauraft")),
        )  # fmt: skip
        self._put(footer + _length(len(footer)) + _MAGIC)

    def _gzip(self, data: bytes) -> bytes:
        return self._compress(data, 1, wbits=31)

    def _put(self, data: bytes) -> None:
        self._write(data)
        self._offset += len(data)

    def _put_column(self, column: Column, values: Sequence[Any]) -> tuple[bytes, int]:
        """Write a column of a row group as a single page. Return its encoded metadata and its uncompressed size."""
        stored_as, _ = column.kind.value
        count, start = len(values), self._offset
        page = _present(values) if column.is_optional else b""
        if column.is_optional:
            values = list(filter(None, values))
        if stored_as == _INT64:
            page += pack(f"<{len(values)}{'Q' if column.kind is Kind.UNSIGNED else 'q'}", *values)
        else:
            parts = [page] * (1 + 2 * len(values))
            parts[1::2], parts[2::2] = map(_length, map(len, values)), values
            page = b"".join(parts)
        size, codec = len(page), _UNCOMPRESSED
        if size > SMALL_BYTES:
            sample = self._gzip(page[:SAMPLE_BYTES])
            if len(sample) < min(size, SAMPLE_BYTES) * self._max_ratio:
                page, codec = sample if size <= SAMPLE_BYTES else self._gzip(page), _GZIP
        content = _struct((1, _I32, _int(count)), (2, _I32, _int(_PLAIN)), (3, _I32, _int(_RLE)), (4, _I32, _int(_RLE)))
        head = _struct(
            (1, _I32, _int(_DATA_PAGE)), (2, _I32, _int(size)), (3, _I32, _int(len(page))), (5, _STRUCT, content)
        )
        self._put(head)
        self._put(page)
        described = _struct(
            (1, _I32, _int(stored_as)), (2, _LIST, _list(_I32, [_int(_PLAIN), _int(_RLE)])),
            (3, _LIST, _list(_BINARY, [_binary(column.name)])), (4, _I32, _int(codec)), (5, _I64, _int(count)),
            (6, _I64, _int(len(head) + size)), (7, _I64, _int(len(head) + len(page))), (9, _I64, _int(start)),
        )  # fmt: skip
        return _struct((2, _I64, _int(start)), (3, _STRUCT, described)), len(head) + size


class TableWriter:
    """Writes the rows of a snapshot as Parquet, for ``TableReader``.

    Call ``add`` any number of times, then ``finish``.
    """

    def __init__(self, write: Callable[[bytes], object]) -> None:
        columns = [Column("table", Kind.TEXT), Column("key", Kind.BYTES), Column("value", Kind.BYTES)]
        self._file = ParquetWriter(write, columns)
        self._gathered: list[Row] = []
        self._bytes = 0

    def add(self, rows: Iterable[Row]) -> None:
        """Append rows to the file, preserving their order."""
        gathered = self._gathered
        for row in rows:
            gathered.append(row)
            self._bytes += len(row[1]) + len(row[2])
            if self._bytes >= ROW_GROUP_BYTES or len(gathered) == ROW_GROUP_ROWS:
                self._end_group()

    def finish(self) -> None:
        if self._gathered:
            self._end_group()
        self._file.finish()

    def _end_group(self) -> None:
        names, keys, values = (list(map(itemgetter(column), self._gathered)) for column in range(3))
        encoded = {name: name.encode() for name in set(names)}
        self._file.add_group([list(map(encoded.__getitem__, names)), keys, values])
        self._gathered.clear()
        self._bytes = 0


def _present(values: Sequence[Any]) -> bytes:
    """Encode Parquet's definition levels for an optional column: one bit per value, set if the value is not NULL."""
    byte_count = (len(values) + 7) // 8
    bits = int("".join(["1" if value else "0" for value in reversed(values)]) or "0", 2).to_bytes(byte_count, "little")
    run = _varint(byte_count << 1 | 1) + bits
    return _length(len(run)) + run


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _int(number: int) -> bytes:
    """Encode a non-negative integer as a Thrift zigzag varint."""
    return _varint(number << 1)


def _binary(text: str) -> bytes:
    return _varint(len(text.encode())) + text.encode()


def _list(kind: int, items: Sequence[bytes]) -> bytes:
    head = bytes([len(items) << 4 | kind]) if len(items) < 15 else bytes([0xF0 | kind]) + _varint(len(items))
    return head + b"".join(items)


def _struct(*fields: tuple[int, int, bytes]) -> bytes:
    """Encode a Thrift struct. Each field is (id, type, encoded value), and the fields must be sorted by id."""
    encoded, last = [], 0
    for number, kind, data in fields:
        encoded += [bytes([(number - last) << 4 | kind]), data]
        last = number
    return b"".join(encoded) + b"\0"


class TableReader:
    """Reads a file that ``TableWriter`` wrote. Each method raises ``SnapshotCorrupt`` if the file cannot be parsed.

    ``read(offset, length)`` must return bytes of the file, and ``size`` is the file's total size. ``row_count`` and
    ``uncompressed_bytes`` come from the file's footer, so they are known before any row is read.
    """

    def __init__(self, read: Callable[[int, int], bytes], size: int) -> None:
        self._read = read
        with _parsing():
            self._groups: list[dict[int, Any]] = _read_footer(read, size)[4]
            self.group_count = len(self._groups)
            self.row_count: int = sum(group[3] for group in self._groups)
            self.uncompressed_bytes: int = sum(group[2] for group in self._groups)

    def group(self, number: int) -> list[Row]:
        """Return the rows of one row group, in order."""
        with _parsing():
            group = self._groups[number]
            names, keys, values = [_read_column(self._read, column[3], group[3]) for column in group[1]]
            known = {name: name.decode() for name in set(names)}
            return list(zip(map(known.__getitem__, names), keys, values, strict=True))


def first_and_last(read: Callable[[int, int], bytes], size: int) -> tuple[int, int]:
    """Return the first and the last value of a file's first column, which must be UNSIGNED and sorted.

    Return zeros if the file has no rows. Raises ``SnapshotCorrupt`` if it cannot be parsed.
    """

    def ends_of(group: dict[int, Any]) -> tuple[bytes, bytes]:
        described = group[1][0][3]
        if 12 in described:  # DuckDB wrote the history files of 816798e, with other encodings but with statistics
            return described[12][6], described[12][5]
        page = _read_page(read, described)
        return page[:8], page[-8:]

    with _parsing():
        groups = _read_footer(read, size)[4]
        if not groups:
            return 0, 0
        return int.from_bytes(ends_of(groups[0])[0], "little"), int.from_bytes(ends_of(groups[-1])[1], "little")


def _read_footer(read: Callable[[int, int], bytes], size: int) -> dict[int, Any]:
    end = read(max(0, size - 8), min(size, 8))
    if end[4:] != _MAGIC:
        raise ValueError(f"expected the file to end with the Parquet marker {_MAGIC!r}, got {end[4:]!r}")
    length = int.from_bytes(end[:4], "little")
    if length > size - 8:
        raise ValueError(f"the footer has {length} bytes, but the file has only {size}")
    return _read_struct(read(size - 8 - length, length), 0)[0]


def _read_page(read: Callable[[int, int], bytes], described: dict[int, Any]) -> bytes:
    chunk = read(described[9], described[7])
    head, start = _read_struct(chunk, 0)
    page = chunk[start : start + head[3]]
    return zlib.decompress(page, wbits=31, bufsize=head[2]) if described[4] == _GZIP else page


@contextmanager
def _parsing() -> Iterator[None]:
    try:
        yield
    except (LookupError, TypeError, ValueError, StructError, zlib.error) as error:
        raise SnapshotCorrupt(f"the snapshot's rows cannot be read as Parquet: {error}") from error


def _read_column(read: Callable[[int, int], bytes], described: dict[int, Any], count: int) -> list[bytes]:
    """Read the ``count`` values of a bytes or text column that has no NULLs."""
    page = _read_page(read, described)
    first = page[: 4 + _length_at(page)[0]]
    # All values are equal, as in the table column.
    if count > 1 and len(first) * count == len(page) and first * count == page:
        return [first[4:]] * count
    values, at, length_at = [], 0, _length_at
    for _ in range(count):
        start = at + 4
        at = start + length_at(page, at)[0]
        values.append(page[start:at])
    if at != len(page):
        raise ValueError(f"the values in a Parquet page take {at} bytes, but the page has {len(page)}")
    return values


def _read_struct(data: bytes, at: int) -> tuple[dict[int, Any], int]:
    """Decode the Thrift struct at offset ``at``. Return its fields by id, and the offset after it."""
    fields, number = dict[int, Any](), 0
    while data[at]:
        number += data[at] >> 4
        fields[number], at = _read_value(data[at] & 0x0F, data, at + 1)
    return fields, at + 1


def _read_value(kind: int, data: bytes, at: int) -> tuple[Any, int]:
    if kind in (_TRUE, _FALSE):
        return kind == _TRUE, at
    if kind == _STRUCT:
        return _read_struct(data, at)
    if kind == _LIST:
        count, kind = data[at] >> 4, data[at] & 0x0F
        at += 1
        if count == 0x0F:
            count, at = _read_varint(data, at)
        items = []
        for _ in range(count):
            item, at = _read_value(kind, data, at)
            items.append(item)
        return items, at
    number, at = _read_varint(data, at)
    if kind == _BINARY:
        return data[at : at + number], at + number
    if kind in (_I16, _I32, _I64):
        return number >> 1, at
    raise ValueError(f"unsupported Thrift field type {kind} in the Parquet metadata")


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while data[at] >= 0x80:
        number |= (data[at] & 0x7F) << shift
        shift += 7
        at += 1
    return number | data[at] << shift, at + 1
