"""Keeps the sealed history files: says which of them to read, stores other members' files, and drops the oldest.

Beside a member's own files (``sql.history``), the directory has:

- ``copied-<start>-<end>-<c|g>.parquet``, another member's file with the changes after ``start``, up to ``end``. With ``g``,
  it ended at a gap.
- ``horizon-...``, an empty file whose name has the fields of ``Marks``. It is changed by renaming, which works on a full
  disk too.

Files may overlap. Each revision is read from one of them. All calls block, and must come from one thread at a time.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from heapq import heappop, heappush
from typing import Final, NamedTuple

from tauraft.limits import MIB
from tauraft.storage.file_system import FileSystem
from tauraft.storage.parquet import first_and_last
from tauraft.storage.snapshot_store import SnapshotCorrupt

_COPY: Final = re.compile(r"copied-(\d{20})-(\d{20})-([cg])\.parquet")
_HORIZON: Final = re.compile(r"horizon-(\d+)-(\d+)-(\d+)-(\d+)")
_INCOMING: Final = "copy.tmp"


class Piece(NamedTuple):
    """A sealed file, which has every change after the revision ``start``, up to ``end``."""

    end: int
    start: int
    name: str
    size_bytes: int
    is_doubtful: bool  # it ends at a gap, which a member also has after its state has diverged


class Marks(NamedTuple):
    dropped: int = 0  # as in ``Reach``
    horizon: int = 0
    max_bytes: int = 0  # the budget under which ``dropped`` was reached
    last_number: int = 0  # a file with a higher number may be from 762457d, which does not update these marks


class Archive:
    def __init__(self, directory: str, files: FileSystem) -> None:
        self._directory, self._files = directory, files
        self.marks = Marks()
        self._pieces: list[Piece] = []  # in the order in which they are dropped
        self._live_start = 0
        self.cover: Sequence[tuple[Piece, int]] = ()  # the files to read, newest first, each up to a revision

    def read_marks(self) -> None:
        found = filter(None, map(_HORIZON.fullmatch, self._files.list_directory(self._directory)))
        self.marks = max((Marks(*map(int, match.groups())) for match in found), default=Marks())

    def mark(self, **fields: int) -> None:
        """Store new values for these fields of ``marks``."""
        marks = self.marks._replace(**fields)
        if marks == self.marks:
            return
        if self._files.exists(old := self._path_of(self.marks)):
            self._files.rename(old, self._path_of(marks))
        else:
            self._files.open(self._path_of(marks), create=True).close()
        self.marks = marks
        self._files.sync_directory(self._directory)

    def load(self, own: Iterable[Piece], live_start: int) -> None:
        """Take stock of the member's ``own`` sealed files and of the copies. The current file follows ``live_start``."""
        self._pieces, self._live_start = list(own), live_start
        for match in filter(None, map(_COPY.fullmatch, self._files.list_directory(self._directory))):
            with closing(self._files.open(self._path(match[0]), writable=False)) as file:
                self._pieces.append(Piece(int(match[2]), int(match[1]), match[0], file.size(), match[3] == "g"))
        self._arrange()

    @property
    def size_bytes(self) -> int:
        return sum(piece.size_bytes for piece in self._pieces)

    def ranges(self, end: int) -> list[tuple[int, int]]:
        """Return the ``ranges`` of ``Reach``, given that the current file ends at the revision ``end``."""
        found = [(self._live_start, end)]
        for piece, up_to in self.cover:
            if up_to == found[-1][0]:
                found[-1] = piece.start, found[-1][1]
            else:
                found.append((piece.start, up_to))
        return found

    def piece_with(self, revision: int) -> Piece | None:
        """Return the file from which to read ``revision``, if there is one."""
        holding = (one for one in self._pieces if one.start < revision <= one.end)
        return min(holding, key=_rank, default=None)

    def read(self, piece: Piece, offset: int) -> bytes:
        with closing(self._files.open(self._path(piece.name), writable=False)) as file:
            return file.read(offset, max(0, min(MIB, piece.size_bytes - offset)))

    def revisions_in(self, name: str) -> tuple[int, int]:
        """Return the revisions of the first and the last change in a sealed file, or zeros if it has none or is damaged."""
        with closing(self._files.open(self._path(name), writable=False)) as file, suppress(SnapshotCorrupt):
            return first_and_last(file.read, file.size())
        return 0, 0

    def receive(self, piece: Piece, offset: int, content: bytes) -> None:
        """Store a part of another member's file. The parts must come in order, and the last one adds the file."""
        incoming = self._path(_INCOMING)
        try:
            with closing(self._files.open(incoming, create=True)) as file:
                file.truncate(offset)
                file.write(offset, content)
                if offset + len(content) < piece.size_bytes:
                    return
                file.sync_data()
                first_and_last(file.read, file.size())  # raises unless it is a Parquet file
        except OSError, SnapshotCorrupt:
            with suppress(OSError):
                self._files.unlink(incoming)  # the log or a backup may need the last free space
            raise
        name = f"copied-{piece.start:020d}-{piece.end:020d}-{'g' if piece.is_doubtful else 'c'}.parquet"
        self._files.rename(incoming, self._path(name))
        self._pieces = [*(one for one in self._pieces if one.name != name), piece._replace(name=name)]
        self._arrange()
        self._files.sync_directory(self._directory)

    def drop_beyond(self, max_bytes: int) -> None:
        """Delete the oldest files until the rest fit into ``max_bytes``."""
        while self._pieces and self.size_bytes > max_bytes:
            self.mark(dropped=max(self.marks.dropped, self._pieces[0].end))
            self._files.unlink(self._path(self._pieces[0].name))
            del self._pieces[0]
            self._arrange()

    def _arrange(self) -> None:
        self._pieces.sort()
        self.cover = tuple(self._find_cover())

    def _find_cover(self) -> Iterator[tuple[Piece, int]]:
        """Go back from the current file in one pass, because this runs for each of thousands of files that are copied."""
        revision, older = self._live_start, self._pieces.copy()
        reaching: list[tuple[tuple[bool, int], Piece]] = []  # a heap of the files that end at ``revision`` or later
        while older or reaching:
            if not reaching:
                revision = min(revision, older[-1].end)
            while older and older[-1].end >= revision:
                heappush(reaching, (_rank(older[-1]), older.pop()))
            _, piece = heappop(reaching)
            if piece.start < revision:
                yield piece, revision
                revision = piece.start

    def _path_of(self, marks: Marks) -> str:
        return self._path("horizon-" + "-".join(map(str, marks)))

    def _path(self, name: str) -> str:
        return posixpath.join(self._directory, name)


def _rank(one: Piece) -> tuple[bool, int]:
    """Return a key that is lowest for the best of several files that have the same revision."""
    return (one.is_doubtful, one.start)
