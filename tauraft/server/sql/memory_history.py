"""Holds the lines of the history in memory, for a member that has no history files or cannot write them at the moment."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from tauraft.server.sql.history import HistoryEnd
from tauraft.server.sql.reach import Reach


class MemoryHistory:
    """The changes after ``began``, with the methods of ``HistoryFiles``. Beyond ``max_bytes``, the older half is dropped."""

    is_full = False
    sealed = ()

    def __init__(self, began: HistoryEnd, max_bytes: int) -> None:
        self.began = self.stand = began
        self.blocks: deque[tuple[bytes, HistoryEnd]] = deque()
        self._max_bytes = max_bytes
        self._size = self._dropped = self._horizon = 0

    @property
    def live_start(self) -> int:
        return self.began.revision

    def reach(self) -> Reach:
        ranges = [(self.began.revision, self.stand.revision)]
        return Reach(ranges, self._max_bytes, self._size, self._dropped, self._horizon)

    def move_horizon(self, horizon: int) -> None:
        self._horizon = max(self._horizon, horizon)

    def live_lines(self) -> Iterator[bytes]:
        return (lines for lines, _ in self.blocks)

    def begin(self, stand: HistoryEnd, *, continues: bool) -> None:
        self.blocks.clear()
        self.began = self.stand = stand
        self._size = 0

    def append(self, lines: bytes, stand: HistoryEnd) -> None:
        is_unfinished, self.stand = stand == self.stand, stand
        if lines:
            self.blocks.append((lines, stand))
            self._size += len(lines)
        if self._size > self._max_bytes and not is_unfinished:
            self._drop_half()

    def _drop_half(self) -> None:
        is_within_revision = False
        while self.blocks and (self._size > self._max_bytes // 2 or is_within_revision):
            lines, stand = self.blocks.popleft()
            last_revision = int(lines[lines.rfind(b"\n", 0, -1) + 1 :].partition(b"\t")[0])
            is_within_revision = last_revision > stand.revision
            self._size -= len(lines)
            self.began, self._dropped = stand, stand.revision

    def sync(self) -> None:
        pass
