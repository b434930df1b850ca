"""Stores the SQL history, which is the row changes of every command, in append-only files.

The current file is ``history-<number>-<start>-<c|g>.tsv``. A full file is *sealed*, which means converted to
``.parquet`` (an eighth of the size, and readable by many tools). ``start`` is the revision after which the file's
changes begin. ``c`` means that the file continues the previous one, and ``g`` that changes are missing in between (a
*gap*). ``sql.archive`` keeps the sealed files, and deletes the oldest when the total size exceeds ``max_bytes``.

The current file consists of one block for each ``append``. A block is a header line followed by one line for each
changed row, with tabs between the fields::

    header:  revision  time  "#"   block size  crc32c  log index
    change:  revision  time  view  key         old     new        [command  sender]

Times are in microseconds. ``key``, ``old``, ``new`` and ``sender`` are JSON, and ``old`` or ``new`` is empty if the row
did not exist. An empty ``key`` says that an upgrade or a retirement has replaced or removed all rows of the table. Such
lines, and the last two fields, are written from the cluster level ``NAMES_SENDERS`` on. ``sql.encoded`` describes the values that the member's code could not read. ``crc32c`` covers the whole block.
``open`` discards a torn or damaged block, and everything after it.

A header names the last revision that has been written completely. Suppose that revision 8 needs three blocks, which
always go into the same file. Their headers then say 7, 7 and 8. The first two blocks are *unfinished*, and ``open``
discards them if the third is missing.

Nothing else depends on these files (SAFETY 24). Appends are not synced, because replaying the log after a crash records
the lost changes again. ``sync`` only has to be called before a snapshot is stored. Files of another cluster or format
are deleted. docs/internals/sql.md explains why DuckDB's own file format is not used. All calls block, and must come
from one thread at a time.
"""

from __future__ import annotations

import posixpath
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, zip_longest
from typing import Any, BinaryIO

from crc32c import crc32c

from tauraft.limits import MIB
from tauraft.records import dataclass
from tauraft.server.sql.archive import Archive, Piece
from tauraft.server.sql.encoded import ENCODED, ENCODED_TAG
from tauraft.server.sql.reach import Reach
from tauraft.storage.file_system import File, FileSystem, open_private, read_whole, write_atomically
from tauraft.storage.parquet import Column, Kind, ParquetWriter

try:
    from isal.isal_zlib import compress  # the same format as zlib's, and five times as fast
except ImportError:  # isal has no wheel for this processor
    from zlib import compress

FORMAT = 1
HEAD = "#"
# A history line with this view name records that a plugin was upgraded or retired at that revision. The line's key is
# the plugin's name. Its old value lists the views whose tables the new version has taken over as they were.
RESHAPED = "#reshaped"
_FORMAT_FILE = "format"
_NAME = re.compile(r"history-(\d{8})-(\d{20})-([cg])\.(tsv|parquet)")
_MAX_FILE_BYTES = 16 << 20
_MIN_FILE_BYTES = 64 << 10
_MAX_HEAD_BYTES = 200
_ENCODED_FIELD = f"\t{ENCODED}".encode()

Seal = Callable[[str, str], object]


@dataclass(frozen=True, slots=True)
class HistoryEnd:
    """The position up to which the history is complete: a log index, and the last revision of that log entry."""

    revision: int
    index: int
    at_us: int = 0  # the cluster's wall clock at that moment


@dataclass(frozen=True, slots=True)
class Part:
    """Describes one history file, as parsed from its name."""

    number: int
    start: int
    continues: bool
    is_sealed: bool
    path: str
    size_bytes: int


class HistoryFiles:
    """Reads, appends to and rotates the history files in one directory, which must already exist.

    ``seal(source, target)`` must convert the text file ``source`` to the Parquet file ``target``.
    """

    def __init__(self, directory: str, cluster: bytes, *, files: FileSystem, max_bytes: int, seal: Seal) -> None:
        self._directory = directory
        self._cluster = cluster
        self._files = files
        self.max_bytes = max_bytes
        self._file_bytes = min(_MAX_FILE_BYTES, max(_MIN_FILE_BYTES, max_bytes // 8))
        self._seal = seal
        self._live: Part | None = None
        self._file: File | None = None
        self._size = 0
        self.stand = HistoryEnd(0, 0)
        self.archive = Archive(directory, files)

    # Opening.

    def open(self) -> HistoryEnd | None:
        """Open and repair the history files, and return the position from which ``append`` continues.

        Return None if there is no usable current file for this cluster. The caller must then call ``begin``.
        """
        self.close()
        mark = b"tauraft history %d %s\n" % (FORMAT, self._cluster.hex().encode())
        path = self._path(_FORMAT_FILE)
        try:
            found = read_whole(self._files, path)
        except FileNotFoundError:  # ``exists`` would also take a failed lookup for a missing file
            found = b""
        if found != mark:
            self.remove_all()
            write_atomically(self._files, path, mark)
        for name in self._files.list_directory(self._directory):
            if name.endswith(".tmp"):
                self._files.unlink(self._path(name))
        stand = self._open_live()
        parts = self.parts()
        sealed = {part.number for part in parts if part.is_sealed}
        live = None if self._live is None else self._live.number
        for part in parts:
            # Finish a ``begin`` that a crash interrupted.
            if not part.is_sealed and part.number in sealed:
                self._files.unlink(part.path)
            elif not part.is_sealed and part.number != live:
                self._seal_part(part)
        self.archive.read_marks()
        self._check_marks()
        self._take_stock()
        return stand

    def _check_marks(self) -> None:
        """Adapt the marks to a larger budget, and to the files that a release up to 762457d has written."""
        marks = self.archive.marks
        dropped = marks.dropped if self.max_bytes <= marks.max_bytes else 0  # with more room, it is a gap to fill
        for part in (unmarked := [part for part in self.parts() if part.number > marks.last_number]):
            self._correct_start(part)
        if parts := self.parts():
            is_full = sum(part.size_bytes for part in parts) > self.max_bytes // 2
            if unmarked and is_full and parts[0].number > 1:  # that release's retention has dropped the older files
                dropped = max(dropped, parts[0].start)
            self._live = self._live and parts[-1]
            self.archive.mark(dropped=dropped, max_bytes=self.max_bytes, last_number=parts[-1].number)

    def _correct_start(self, part: Part) -> None:
        """Rename a file that follows a snapshot, if an earlier release may have counted the snapshot's revision in."""
        follows_gap = not part.continues and part.number > 1 and (part.is_sealed or self.stand.revision > part.start)
        if follows_gap and self._first_revision(part) != part.start + 1:
            suffix = "parquet" if part.is_sealed else "tsv"
            self._files.rename(part.path, self._name(part.number, part.start + 1, False, suffix))

    def _first_revision(self, part: Part) -> int:
        if part.is_sealed:
            return self.archive.revisions_in(posixpath.basename(part.path))[0]
        changes = (line.split(b"\t", 3) for lines in self.live_lines() for line in lines.splitlines())
        return next((int(fields[0]) for fields in changes if fields[2] != HEAD.encode()), 0)

    def _take_stock(self) -> None:
        pieces = []
        for part, following in pairwise(self.parts()):
            name, end = posixpath.basename(part.path), following.start
            is_continued = following.continues and following.number == part.number + 1
            if not is_continued:  # only the content says how far this file goes
                end = max(part.start, min(end, self.archive.revisions_in(name)[1]))
            pieces.append(Piece(end, part.start, name, part.size_bytes, not is_continued))
        self.archive.load(pieces, self.live_start)

    def _open_live(self) -> HistoryEnd | None:
        """Open the newest text file that has a valid header. Files without one were never completed, and are
        deleted.
        """
        while parts := self.parts():
            live = parts[-1]
            if live.is_sealed:
                return None
            file = self._files.open(live.path)
            self._file = file  # so that ``close`` closes it if reading fails
            if last := deque(_finished_blocks(file), maxlen=1):
                stand, self._size = last[0]
                if self._size < file.size():
                    file.truncate(self._size)
                self._live, self.stand = live, stand
                return stand
            self.close()
            self._files.unlink(live.path)
        return None

    def remove_all(self) -> None:
        """Remove every file in the directory, including files that tauraft did not write."""
        self.close()
        for name in self._files.list_directory(self._directory):
            path = self._path(name)
            if not self._files.is_directory(path):
                self._files.unlink(path)

    # Reading.

    def parts(self) -> list[Part]:
        """Return the history files, oldest first. The last one is the file being appended to."""
        found = []
        for name in self._files.list_directory(self._directory):
            match = _NAME.fullmatch(name)
            if match is not None:
                number, start, continues, kind = match.groups()
                path = self._path(name)
                found.append(
                    Part(int(number), int(start), continues == "c", kind == "parquet", path, self._size_of(path))
                )
        return sorted(found, key=lambda part: (part.number, part.is_sealed))

    @property
    def live_start(self) -> int:
        """The revision after which the changes of the current file begin."""
        return self.stand.revision if self._live is None else self._live.start

    @property
    def sealed(self) -> tuple[tuple[str, int | None], ...]:
        """The names of the sealed files to read, each with the last revision to read from it, or None for all."""
        cover = self.archive.cover
        return tuple((one.name, up_to if up_to < one.end or one.is_doubtful else None) for one, up_to in cover)

    def reach(self) -> Reach:
        archive = self.archive
        ranges, size_bytes = archive.ranges(self.stand.revision), archive.size_bytes + self._size
        return Reach(ranges, self.max_bytes, size_bytes, archive.marks.dropped, archive.marks.horizon, has_files=True)

    def live_lines(self) -> Iterator[bytes]:
        """Yield the lines of the file being appended to, including its block headers, about a megabyte at a time."""
        if self._file is None:
            return
        rest = b""
        for piece in _read(self._file, 0, self._size):
            lines, end, rest = (rest + piece).rpartition(b"\n")
            if end:
                yield lines + end

    # Writing.

    def begin(self, stand: HistoryEnd, *, continues: bool) -> None:
        """Start a new history file at the position ``stand``, and convert the previous file to Parquet.

        May raise ``OSError``.
        """
        before, last = self._live, self.parts()
        self.sync()  # sync first, because a new file implies that the previous one is complete
        self.close()
        number = 1 + max((part.number for part in last), default=0)
        kept = continues and bool(last)
        path = self._name(number, stand.revision, kept, "tsv")
        self._live = Part(number, stand.revision, kept, False, path, 0)
        self._file = self._files.open(path, create=True, exclusive=True)
        self._size = 0
        self.append(b"", stand)
        # The new file is durable before the old one is sealed. If a crash leaves both, ``open`` seals the old one.
        self._file.sync_data()
        self._files.sync_directory(self._directory)
        self.archive.mark(last_number=number, max_bytes=self.max_bytes)
        if before is not None:
            self._seal_part(before)
        self._take_stock()
        self.archive.drop_beyond(self.max_bytes - self._size)

    def receive(self, piece: Piece, offset: int, content: bytes) -> bool:
        """Store a part of another member's file. Return False if retention would drop that file at once."""
        archive = self.archive
        newer_bytes = sum(one.size_bytes for one, _ in archive.cover if one.end > piece.end)
        if newer_bytes + piece.size_bytes > self.max_bytes:
            archive.mark(dropped=max(archive.marks.dropped, min(piece.end, self.reach().start)))
            return False
        archive.receive(piece, offset, content)
        archive.drop_beyond(self.max_bytes)
        return True

    def move_horizon(self, horizon: int) -> None:
        self.archive.mark(horizon=max(horizon, self.archive.marks.horizon))

    def append(self, lines: bytes, stand: HistoryEnd) -> None:
        """Append change lines to the current file, as one block.

        ``stand`` names the last revision that is complete once these lines are written. If the lines stop in the middle
        of a revision, pass ``self.stand`` unchanged.

        If this method raises, call ``open`` and ``begin`` before appending again.
        """
        assert self._file is not None
        head = _head(lines, stand)
        try:
            self._file.write(self._size, head)  # written separately, because joining them could copy megabytes
            self._file.write(self._size + len(head), lines)
        except OSError:
            with suppress(OSError):
                self._file.truncate(self._size)  # the log or a backup may need the last free space
            raise
        self._size += len(head) + len(lines)
        self.stand = stand

    @property
    def is_full(self) -> bool:
        """Whether the current file has reached its size limit, so that the caller should ``begin`` the next one."""
        return self._size >= self._file_bytes

    def sync(self) -> None:
        if self._file is not None:
            self._file.sync_data()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file = self._live = None

    def _seal_part(self, part: Part) -> None:
        target = part.path.removesuffix(".tsv") + ".parquet"
        temporary = target + ".tmp"
        with suppress(FileNotFoundError):
            self._files.unlink(temporary)
        try:
            self._seal(part.path, temporary)
        except OSError:
            with suppress(OSError):
                self._files.unlink(temporary)  # the log or a backup may need the last free space
            raise
        file = self._files.open(temporary)
        try:
            file.sync_data()
        finally:
            file.close()
        self._files.rename(temporary, target)
        self._files.sync_directory(self._directory)
        self._files.unlink(part.path)

    def _name(self, number: int, start: int, continues: bool, suffix: str) -> str:
        return self._path(f"history-{number:08d}-{start:020d}-{'c' if continues else 'g'}.{suffix}")

    def _path(self, name: str) -> str:
        return posixpath.join(self._directory, name)

    def _size_of(self, path: str) -> int:
        file = self._files.open(path, writable=False)
        try:
            return file.size()
        finally:
            file.close()


def _head(lines: bytes, stand: HistoryEnd) -> bytes:
    return _head_of_pieces([lines], len(lines), stand)


def _head_of_pieces(pieces: Iterable[bytes], size_bytes: int, stand: HistoryEnd) -> bytes:
    start = b"%d\t%d\t#\t%d\t" % (stand.revision, stand.at_us, size_bytes)
    index = b"%d" % stand.index
    checksum = crc32c(start + index)
    for piece in pieces:
        checksum = crc32c(piece, checksum)
    return b"%s%d\t%s\n" % (start, checksum, index)


def _finished_blocks(file: File) -> Iterator[tuple[HistoryEnd, int]]:
    """Yield the ``HistoryEnd`` and the ending byte offset of each block that completes a revision.

    Reading stops at the first damaged block.
    """
    revision, offset, file_bytes = -1, 0, file.size()
    while True:
        line, newline, _ = file.read(offset, min(_MAX_HEAD_BYTES, file_bytes - offset)).partition(b"\n")
        fields = line.split(b"\t")
        if len(fields) != 6 or fields[2] != HEAD.encode() or not all(fields[i].isdigit() for i in (0, 1, 3, 4, 5)):
            return
        found, size = HistoryEnd(int(fields[0]), int(fields[5]), int(fields[1])), int(fields[3])
        start = offset + len(line) + 1
        offset = start + size
        if offset > file_bytes or line + newline != _head_of_pieces(_read(file, start, offset), size, found):
            return
        if not size or found.revision != revision:
            yield found, offset
        revision = found.revision


def _read(file: File, start: int, end: int) -> Iterator[bytes]:
    """Yield a byte range of a file in pieces of 1 MiB, because the range may be too large for memory.

    A history file has no strict size limit, because all the changes of one command go into the same file. Older tauraft
    versions even wrote all those changes as a single block.
    """
    for offset in range(start, end, MIB):
        yield file.read(offset, min(MIB, end - offset))


_COLUMNS = (
    Column("revision", Kind.UNSIGNED), Column("at", Kind.INTEGER), Column("view", Kind.TEXT), Column("key", Kind.TEXT),
    Column("old", Kind.TEXT, is_optional=True), Column("new", Kind.TEXT, is_optional=True),
)  # fmt: skip
_ORIGIN = (Column("command", Kind.TEXT, is_optional=True), Column("sender", Kind.TEXT, is_optional=True))


def seal_lines(source: str, target: str) -> None:
    """Convert the history text file ``source`` to the Parquet file ``target``. May raise ``OSError``.

    To bound memory, it converts about a megabyte of whole lines at a time.
    """
    # The default buffer is 4 KB, and each read would take the GIL from the engine's thread.
    with open(source, "rb", buffering=MIB) as lines, open(target, "xb", opener=open_private) as sealed:
        has_origins = any(line.count(b"\t") >= len(_COLUMNS) for line in lines)
        columns = _COLUMNS + _ORIGIN if has_origins else _COLUMNS
        lines.seek(0)
        # The ratio leaves out base64 of random bytes, on which gzip is slowest and saves only a quarter.
        writer = ParquetWriter(sealed.write, columns, max_ratio=0.7, compress=compress)
        encoded_views: set[bytes] = set()
        while (changes := _next_changes(lines, encoded_views)) is not None:
            if changes:
                writer.add_group(_columns_of(changes, len(columns)))
        writer.finish(ENCODED_TAG + view.decode() for view in sorted(encoded_views))


def _next_changes(lines: BinaryIO, encoded_views: set[bytes]) -> list[list[bytes]] | None:
    """Read about a megabyte of change lines and split them into fields. Return None at the end of the file.

    The view of each line that has an encoded key or row is added to ``encoded_views``.
    """
    some = lines.readlines(MIB)
    if not some:
        return None
    encoded_views.update(line.split(b"\t", 3)[2] for line in some if _ENCODED_FIELD in line)
    changes = []
    while some:
        change = some.pop().split(b"\t")
        if change[2] != HEAD.encode():
            change[-1] = change[-1].removesuffix(b"\n")
            changes.append(change)
    changes.reverse()
    return changes


def _columns_of(changes: list[list[bytes]], count: int) -> list[Sequence[Any]]:
    changes[0] += [b""] * (count - len(changes[0]))
    revisions, moments, *texts = zip_longest(*changes, fillvalue=b"")
    changes.clear()  # free the memory now, because the caller still refers to this list
    return [list(map(int, revisions)), list(map(int, moments)), *texts]
