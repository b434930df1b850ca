"""Decides how much of the log a replica keeps when a new snapshot covers it (SAFETY 47).

A member that was away is sent a snapshot, and then the log from there on. Meanwhile newer snapshots are taken. If the log were compacted at
each of them, the entries that the member needs next would be gone, and it would be sent one snapshot after another, for ever. So the log is
kept from the last entry of each member that is catching up, or from the snapshot that it is being sent.

It is also kept from the snapshot before the new one: if the new one is damaged, the replica starts from that.

The bound is on the bytes written since then: twice the size of the snapshot, and at least ``KEPT_LOG_BYTES``. A connection that is fast
enough for the writes sends a snapshot before as many bytes are written; so a member beyond the bound is too slow for the log as well, or
was stopped for long. It gets the next snapshot, and the log after that.

In:  what was written, where snapshots were taken, which entries members still need.
Out: up to where the log may be compacted. Not here: compacting it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from operator import attrgetter

from tauraft.core import Entry, Index
from tauraft.limits import KEPT_LOG_BYTES

_data_of = attrgetter("data")


class LogRetention:
    def __init__(self, base: Index, snapshot: Index) -> None:
        """``base``: the index before the first entry in the log; ``snapshot``: that of the snapshot it started from. What is in the log
        already does not count towards the bound.
        """
        self._written = 0
        self._snapshots = deque([(base, 0), (snapshot, 0)])  # index of each snapshot, and the bytes written before it

    def wrote(self, entries: Sequence[Entry]) -> None:
        self._written += sum(map(len, map(_data_of, entries)))

    @property
    def bytes_since_snapshot(self) -> int:
        """Written since the newest snapshot came, or since the start."""
        return self._written - self._snapshots[-1][1]

    def compact_to(self, snapshot: Index, snapshot_bytes: int, margin: int, needed_after: Iterable[Index]) -> Index:
        """The last entry that may be dropped now that there is a new ``snapshot``.

        ``margin``: how many entries before the snapshot to keep in any case. ``needed_after``: for each member that is catching up, the
        last entry that it has, or will have.
        """
        limit = max(KEPT_LOG_BYTES, 2 * snapshot_bytes)
        while self._snapshots and self._written - self._snapshots[0][1] > limit:
            self._snapshots.popleft()
        within_limit = [index for index, _ in self._snapshots] or [snapshot]
        oldest, one_before = within_limit[0], within_limit[-1]
        self._snapshots.append((snapshot, self._written))
        return min(snapshot - margin, max(oldest, min((one_before, *needed_after))))
