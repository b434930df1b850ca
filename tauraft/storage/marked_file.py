"""A file with a marker byte at the end of each sector, to tell a torn write from later corruption (SAFETY 23, 45).

A disk writes whole sectors, in any order. If the power fails before a sync, some sectors of a write may not reach the
disk, and one sector may get only its beginning. This is a *torn write*. In a marked file, each position is written only
once, over zeros, and each sector ends in a non-zero byte (the *mark*). A torn write therefore leaves a sector that ends
in zero. Later corruption usually leaves the mark intact, and is detected by a checksum. NTFS and SQL Server detect torn
pages in a similar way.

The marks are hidden from callers, except through the method ``read_used``. A file offset counts only the 511 data bytes
of each sector.

Callers must follow two rules:

- Never write a position twice, except with the same bytes.
- End each write with a non-zero byte. The last sector of a write may not be full, and then has no mark yet.
"""

from __future__ import annotations

from tauraft.storage.file_system import SECTOR_BYTES, File

MARK = b"\x9f"  # differs from zero in six bits
DATA_BYTES = SECTOR_BYTES - 1  # the data bytes in each sector
SCAN_BYTES = 128 * SECTOR_BYTES


def room_in(file_bytes: int) -> int:
    """Return how many data bytes a file of ``file_bytes`` can hold, excluding the marker byte of each sector."""
    return file_bytes // SECTOR_BYTES * DATA_BYTES


def file_bytes_for(room: int) -> int:
    """Return the file size needed to hold ``room`` data bytes plus the marker byte of each sector."""
    return -(-room // DATA_BYTES) * SECTOR_BYTES


class MarkedFile:
    """A wrapper around a ``File`` that adds a marker byte to the end of each sector and hides it from readers.

    Offsets and sizes exclude the marker bytes. Errors from the underlying file propagate.
    """

    __slots__ = ("_file", "sync_data")

    def __init__(self, file: File) -> None:
        self._file = file
        self.sync_data = file.sync_data

    def room(self) -> int:
        return room_in(self._file.size() + DATA_BYTES)  # the last sector may be incomplete

    def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` data bytes at ``offset``, or fewer at the end of the file."""
        if size <= 0:
            return b""
        start = offset + offset // DATA_BYTES
        last = offset + size - 1
        data = self._file.read(start, last + last // DATA_BYTES + 1 - start)
        until_mark = DATA_BYTES - offset % DATA_BYTES
        if len(data) <= until_mark:
            return data
        without_marks = bytearray(data)
        del without_marks[until_mark::SECTOR_BYTES]
        return bytes(without_marks)

    def write(self, offset: int, data: bytes) -> None:
        start = offset + offset // DATA_BYTES
        until_mark = DATA_BYTES - offset % DATA_BYTES
        if len(data) >= until_mark:
            pieces = [data[at : at + DATA_BYTES] for at in range(until_mark, len(data), DATA_BYTES)]
            if (len(data) - until_mark) % DATA_BYTES == 0:
                pieces.append(b"")  # the last sector is full as well
            data = MARK.join([data[:until_mark], *pieces])
        self._file.write(start, data)

    def read_used(self) -> tuple[bytes, bytes]:
        """Read the whole file, and return its data and the last byte of each sector, without most trailing zeros.

        ``SCAN_BYTES`` of those zeros remain, so a header that begins in the used part is never cut short. A mark of zero
        means that the sector was not written, or only partly.
        """
        zeros, used = bytes(SCAN_BYTES), bytearray()
        size = self._file.size()
        for start in range(0, size, SCAN_BYTES):
            if (piece := self._file.read(start, SCAN_BYTES)) != zeros:
                used += bytes(start - len(used)) + piece
        used += zeros[: size - len(used)]
        marks = bytes(used[DATA_BYTES::SECTOR_BYTES])
        del used[DATA_BYTES::SECTOR_BYTES]
        return bytes(used), marks

    def close(self) -> None:
        self._file.close()
