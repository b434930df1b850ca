"""Decides how much of the log a replica keeps after taking a snapshot (SAFETY 47).

A member that was offline is sent a snapshot and then the log after it. Newer snapshots are taken in the meantime. If
each of them compacted the log, the entries that the member needs next would be gone, and it would be sent one snapshot
after another forever. The log is therefore kept from the last entry of each member that is catching up, or from the
snapshot that it is being sent.

The log is also kept from the previous snapshot, so that the replica can start from there if the new one is damaged.

The retained log is limited to twice the snapshot's size, or ``KEPT_LOG_BYTES`` if that is more. A connection that is
fast enough for the cluster's write rate transfers a snapshot before that many bytes are written. A member that falls
further behind therefore either could not keep up with the log anyway, or was stopped for a long time. Such a member
gets the next snapshot and the log after that.

This module only computes the index up to which the log may be compacted. ``compaction`` does the compacting.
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
        """Start tracking a log that begins after index ``base`` and whose newest snapshot has index ``snapshot``.

        Entries that are already in the log do not count towards the retention limit.
        """
        self._written = 0
        self._snapshots = deque([(base, 0), (snapshot, 0)])  # index of each snapshot, and the bytes written before it

    def wrote(self, entries: Sequence[Entry]) -> None:
        self._written += sum(map(len, map(_data_of, entries)))

    @property
    def bytes_since_snapshot(self) -> int:
        """Return the bytes written to the log since the newest snapshot, or since startup if that is later."""
        return self._written - self._snapshots[-1][1]

    def compact_to(self, snapshot: Index, snapshot_bytes: int, margin: int, needed_after: Iterable[Index]) -> Index:
        """Record a new snapshot at index ``snapshot``, and return the last log index that may now be discarded.

        ``margin`` is the number of entries before the snapshot that are always kept. ``needed_after`` has the last
        index that each catching-up member has, or will have once its snapshot arrives.
        """
        limit = max(KEPT_LOG_BYTES, 2 * snapshot_bytes)
        while self._snapshots and self._written - self._snapshots[0][1] > limit:
            self._snapshots.popleft()
        within_limit = [index for index, _ in self._snapshots] or [snapshot]
        oldest, one_before = within_limit[0], within_limit[-1]
        self._snapshots.append((snapshot, self._written))
        return min(snapshot - margin, max(oldest, min((one_before, *needed_after))))
