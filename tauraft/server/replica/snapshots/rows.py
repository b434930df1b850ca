"""Reads the rows of a stored snapshot one row group at a time, so that the whole file is never in memory.

The module ``mover`` decides when a snapshot is read, and in which thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tauraft.fsm.tables.sizes import ROW_BYTES
from tauraft.limits import MIB
from tauraft.server.replica.snapshots.progress import Progress
from tauraft.server.state_machine import ImageReader, Machine, PreparedState, hash_rows, is_digest, read_header
from tauraft.storage.parquet import Row, TableReader
from tauraft.storage.snapshot_store import SnapshotCorrupt, SnapshotReader

LARGE_BYTES: Final = 32 * MIB  # from this size on, the old state is freed before the new one is loaded


def is_large(reader: SnapshotReader) -> bool:
    """Return whether the snapshot's rows take at least ``LARGE_BYTES`` in memory. This reads only the file's footer."""
    file = _open(reader)
    return file.uncompressed_bytes + ROW_BYTES * file.row_count >= LARGE_BYTES


def check_digest(reader: SnapshotReader, progress: Progress) -> None:
    """Raise ``SnapshotCorrupt`` unless the rows match the snapshot's digest. No row is decoded or kept."""
    if not is_digest(sum(map(hash_rows, _groups(reader, progress))), read_header(reader.manifest.extra).digest):
        raise SnapshotCorrupt("the rows of the snapshot do not match its digest")


def load_steps(reader: SnapshotReader, machine: Machine, progress: Progress) -> Iterator[PreparedState | None]:
    """Load the snapshot for ``machine`` in steps of one row group. Yield None after each step, and finally the state.

    Any thread may run a step. A step may raise the errors of ``ImageReader``.
    """
    image = ImageReader(machine, reader.meta, reader.manifest.extra)
    for number, rows in enumerate(_groups(reader, progress)):
        if number:
            yield None
        image.add(rows)
    yield image.finish()


def _groups(reader: SnapshotReader, progress: Progress) -> Iterator[list[Row]]:
    file, done = _open(reader), 0
    for rows in map(file.group, range(file.group_count)):
        yield rows
        done += len(rows)
        progress.advance(done, file.row_count)


def _open(reader: SnapshotReader) -> TableReader:
    return TableReader(reader.read, reader.manifest.size_bytes)
