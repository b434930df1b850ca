"""Keeps the sealed history files: says which of them to read, stores other members' files, and drops the oldest.

Beside a member's own files (``sql.history``), the directory has:

- ``copied-<start>-<end>-<c|g>.parquet``, another member's file with the changes after ``start``, up to ``end``. With ``g``,
  it ended at a gap.
- ``horizon-<dropped>-<horizon>``, an empty file whose name has those two fields of ``Reach``. It is changed by renaming,
  which works on a full disk too.

Files may overlap. Each revision is read from one of them. All calls block, and must come from one thread at a time.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

from tauraft.limits import MIB
from tauraft.storage.file_system import FileSystem, write_atomically
from tauraft.storage.parquet import first_and_last
from tauraft.storage.snapshot_store import SnapshotCorrupt

_COPY: Final = re.compile(r"copied-(\d{20})-(\d{20})-([cg])\.parquet")
_HORIZON: Final = re.compile(r"horizon-(\d{20})-(\d{20})")
_INCOMING: Final = "copy.tmp"


class Piece(NamedTuple):
    """A sealed file, which has every change after the revision ``start``, up to ``end``."""

    end: int
    start: int
    name: str
    size_bytes: int
    is_doubtful: bool  # it ends at a gap, which a member also has after its state has diverged


class Archive:
    def __init__(self, directory: str, files: FileSystem) -> None:
        self._directory, self._files = directory, files
        self.dropped = self.horizon = 0
        self._pieces: list[Piece] = []  # in the order in which they are dropped
        self._live_start = 0
        self.cover: Sequence[tuple[Piece, int]] = ()  # the files to read, newest first, each up to a revision

    def read_horizon(self) -> bool:
        """Read ``dropped`` and ``horizon``, and return whether they are stored."""
        for match in filter(None, map(_HORIZON.fullmatch, self._files.list_directory(self._directory))):
            self.dropped, self.horizon = int(match[1]), int(match[2])
            return True
        self.dropped = self.horizon = 0
        return False

    def move_horizon(self, *, dropped: int = 0, horizon: int = 0) -> None:
        """Store these fields of ``Reach``, unless the stored ones are later."""
        dropped, horizon = max(dropped, self.dropped), max(horizon, self.horizon)
        old, new = self._horizon_path(self.dropped, self.horizon), self._horizon_path(dropped, horizon)
        if not self._files.exists(old):
            write_atomically(self._files, new, b"")
        elif old != new:
            self._files.rename(old, new)
            self._files.sync_directory(self._directory)
        self.dropped, self.horizon = dropped, horizon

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
        return min(holding, key=lambda one: (one.is_doubtful, one.start), default=None)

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
        except (OSError, SnapshotCorrupt):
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
            self.move_horizon(dropped=self._pieces[0].end)
            self._files.unlink(self._path(self._pieces[0].name))
            del self._pieces[0]
            self._arrange()

    def _arrange(self) -> None:
        self._pieces.sort()
        self.cover = tuple(self._find_cover())

    def _find_cover(self) -> Iterator[tuple[Piece, int]]:
        revision = self._live_start
        while ends := [min(one.end, revision) for one in self._pieces if one.start < min(one.end, revision)]:
            piece = self.piece_with(max(ends))
            assert piece is not None
            yield piece, max(ends)
            revision = piece.start

    def _horizon_path(self, dropped: int, horizon: int) -> str:
        return self._path(f"horizon-{dropped:020d}-{horizon:020d}")

    def _path(self, name: str) -> str:
        return posixpath.join(self._directory, name)
