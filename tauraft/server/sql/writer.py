"""Writes batches of changes to the history, and passes them on to DuckDB. All calls block, one thread at a time.

No failure here may stop the replica (SAFETY 24), because the entry that caused it would be replayed at each start. While
the files cannot be written, the lines are kept in memory, and appended later. That leaves a gap only if the lines outgrow
``SPARE_BYTES``, or the member stops after its log was compacted. Changes that cannot be converted to text leave a gap.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from tauraft.errors import Unavailable
from tauraft.server.sql.archive import Piece
from tauraft.server.sql.backlog import Batch
from tauraft.server.sql.history import HistoryEnd, HistoryFiles
from tauraft.server.sql.lines import change_blocks
from tauraft.server.sql.memory_history import MemoryHistory
from tauraft.server.sql.mirror import Mirror
from tauraft.server.sql.reach import Reach
from tauraft.util.logs import get_logger

SPARE_BYTES: Final = 32 << 20
WARN_AGAIN_US: Final = 60_000_000

_log = get_logger("tauraft.sql")


class _FilesFailed(Exception):
    """Raised when the history has just moved from its files to memory."""


class HistoryWriter:
    """Records the changes after ``start``. Without ``files``, it keeps up to ``memory_bytes`` of them in memory."""

    def __init__(self, start: HistoryEnd, files: HistoryFiles | None, memory_bytes: int) -> None:
        self._files = files
        self.history: HistoryFiles | MemoryHistory = MemoryHistory(start, SPARE_BYTES if files else memory_bytes)
        self.mirror = Mirror()
        self._warned_us = -math.inf

    @property
    def has_failed(self) -> bool:
        return self._files is not None and self.history is not self._files

    def reach(self) -> Reach:
        reach = self.history.reach()
        if self._files is not None and self.has_failed:
            return self._files.reach()._replace(ranges=reach.ranges, has_failed=True)
        return reach

    def close(self) -> None:
        self.mirror.drop()
        if self._files is not None:
            self._files.close()

    def open_files(self) -> None:
        """Open and repair the files, unless they are open, and move the lines that are in memory to them."""
        files, memory = self._files, self.history
        if files is None or not isinstance(memory, MemoryHistory):
            return
        try:
            found = files.open()
            if found is None or found.revision < memory.began.revision:
                files.begin(memory.began, continues=False)
            known = files.stand.revision  # after a restart, the files can be ahead of the replay
            for lines, stand in [*memory.blocks, (b"", memory.stand)]:
                if (lines := _after(known, lines)) or stand.revision > files.stand.revision:
                    files.append(lines, max(stand, files.stand, key=lambda one: one.revision))
        except Exception as error:
            self._close_files(error)
        else:
            self.history = files
            self.mirror.drop()  # it lacks the lines that the current file had before

    def can_skip(self, batch: Batch) -> bool:
        """Return whether ``batch`` has nothing new, as between two queries on an idle cluster. This does not block."""
        is_empty = not batch.frames and batch.gap_end is None and not batch.is_reshaped
        return is_empty and batch.end == self.history.stand and self.mirror.is_current(self.history)

    def write(self, batch: Batch) -> None:
        try:
            try:
                self._write(batch)
            except _FilesFailed:
                self._write(batch)
        except Exception as error:
            self._warn("history has a gap, because it could not be written", error)
            self.mirror.drop()
            if self._files is not None:  # the next ``open_files`` discards a revision that is only partly written
                self.history = MemoryHistory(batch.end, SPARE_BYTES)
            self.history.begin(batch.end, continues=False)

    def sync(self) -> None:
        with suppress(_FilesFailed), self._moving_to_memory():
            self.history.sync()

    def move_horizon(self, horizon: int) -> None:
        with suppress(_FilesFailed), self._moving_to_memory():
            self.history.move_horizon(horizon)

    def read(self, revision: int, offset: int) -> tuple[Piece, bytes] | None:
        """Return the sealed file that has ``revision``, and a part of it. The current file is sealed if it has it."""
        files = self._usable_files()
        if files.live_start < revision <= files.stand.revision:
            with suppress(_FilesFailed), self._moving_to_memory():
                files.begin(files.stand, continues=True)
                self.mirror.show(files)
        piece = self._usable_files().archive.piece_with(revision)
        return piece and (piece, files.archive.read(piece, offset))

    def receive(self, piece: Piece, offset: int, content: bytes) -> bool:
        """Store a part of another member's file. Return False if retention would drop that file at once."""
        files = self._usable_files()
        try:
            return files.receive(piece, offset, content)
        finally:
            if offset + len(content) >= piece.size_bytes:
                self.mirror.show_older(files)

    def doubtful_revisions(self) -> list[int]:
        """Return the last revision that is read from each file that ends at a gap."""
        archive = self._usable_files().archive
        return [up_to for piece, up_to in archive.cover if piece.is_doubtful and up_to > archive.marks.horizon]

    def _usable_files(self) -> HistoryFiles:
        if not isinstance(self.history, HistoryFiles):
            raise Unavailable("this member has no history files at the moment")
        return self.history

    def _write(self, batch: Batch) -> None:
        history, mirror = self.history, self.mirror
        if batch.gap_end is not None:
            mirror.note_gap()
            with self._moving_to_memory():
                history.begin(max(batch.gap_end, history.stand, key=lambda one: one.revision), continues=False)
        known = history.stand
        if batch.is_reshaped or mirror.revision not in (known.revision, batch.end.revision):
            mirror.drop()  # it would never get some of the changes
        if batch.frames:
            mirror.note_entry(batch.frames[0].revision, batch.frames[0].wall_ns // 1_000)
        frames = [frame for frame in batch.frames if frame.revision > known.revision]
        if not frames and batch.end.revision >= known.revision:  # the position must not go back
            self._append(b"", batch.end)
        for lines, last in change_blocks(frames, batch.shapes, batch.undeclared, has_origins=batch.has_origins):
            if last is None:  # these lines are ignored until the rest of their revision has been written
                with self._moving_to_memory():
                    history.append(lines, history.stand)
                mirror.stage(lines)
            elif last is frames[-1]:
                self._append(lines, batch.end)
            else:  # the log index of this block is unknown, and one that is too low is safe
                self._append(lines, HistoryEnd(last.revision, known.index, last.wall_ns // 1_000))

    def _append(self, lines: bytes, stand: HistoryEnd) -> None:
        history = self.history
        with self._moving_to_memory():
            if history.stand != stand:
                history.append(lines, stand)
            if history.is_full:
                history.begin(stand, continues=True)
        self.mirror.add(lines, stand)
        self.mirror.show(history)

    @contextmanager
    def _moving_to_memory(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self.history is not self._files:
                raise
            self.mirror.drop()
            self.history = MemoryHistory(self.history.stand, SPARE_BYTES)
            self._close_files(error)
            raise _FilesFailed from error

    def _close_files(self, error: Exception) -> None:
        assert self._files is not None
        self._warn("the history files cannot be written, so the latest changes wait in memory", error)
        with suppress(OSError):
            self._files.close()

    def _warn(self, text: str, error: Exception) -> None:
        if abs(self.history.stand.at_us - self._warned_us) >= WARN_AGAIN_US:
            self._warned_us = self.history.stand.at_us
            _log.warning("%s: %s: %.300s", text, type(error).__name__, error)


def _after(revision: int, lines: bytes) -> bytes:
    """Return the history lines that are newer than ``revision``."""
    start = 0
    while start < len(lines) and int(lines[start : lines.index(b"\t", start)]) <= revision:
        start = lines.index(b"\n", start) + 1
    return lines[start:]
