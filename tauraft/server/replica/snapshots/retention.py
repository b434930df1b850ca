"""Decides how much of the log a replica keeps after taking a snapshot (SAFETY 47).

A member that was offline for long is sent a snapshot, followed by the log entries after that snapshot. The leader may
take newer snapshots during the transfer. If it then compacted its log, the entries that the member needs next would be
gone. The member would need another snapshot, and this could repeat forever. The leader therefore keeps all entries that
a catching-up member lacks, or will lack once its snapshot has arrived.

The entries after the previous snapshot are kept too, so that the replica can start from that snapshot if the newest one
is damaged.

The retained log is limited to twice the snapshot's size, or to ``KEPT_LOG_BYTES`` if that is more. This is enough for
any member whose connection can keep up with the cluster's writes: during the transfer of the snapshot, the log grows by
less than the snapshot's size. A member that exceeds the limit has too slow a connection, or was stopped for a long
time. It is sent the next snapshot instead. A fixed number of entries or seconds would be too small a limit for a large
snapshot on a slow network.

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

        ``margin`` is the number of entries before the snapshot that are always kept. ``needed_after`` lists the last
        log index of each member that is catching up. For a member that is receiving a snapshot, it lists the snapshot's
        index.
        """
        limit = max(KEPT_LOG_BYTES, 2 * snapshot_bytes)
        while self._snapshots and self._written - self._snapshots[0][1] > limit:
            self._snapshots.popleft()
        within_limit = [index for index, _ in self._snapshots] or [snapshot]
        oldest, one_before = within_limit[0], within_limit[-1]
        self._snapshots.append((snapshot, self._written))
        return min(snapshot - margin, max(oldest, min((one_before, *needed_after))))
