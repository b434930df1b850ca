"""Measures how long this replica's log writes take, and defines when one disk is much slower than another.

The replica reports the duration of each log write, including its sync to disk. This module condenses the durations into
one number, ``sync_ns``, which the members exchange and compare. Other modules decide what to do about a slow disk.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.server.replica.diagnostics.durations import Durations

SLOW_SYNC_NS: Final = SECOND_NS // 10  # a disk that syncs faster than this is never considered slow
SLOWER_FACTOR: Final = 5
RECENT_WRITES: Final = 16
RECENT_NS: Final = 60 * SECOND_NS  # an older write says nothing about the disk's present speed
IGNORED_WRITES: Final = 2  # the slowest recent writes are ignored, because every disk stalls now and then
FEWEST_WRITES: Final = 4  # with fewer recent writes, the speed is unknown


def is_much_slower(sync_ns: int, other_ns: int) -> bool:
    """Return whether a disk is both slow and much slower than another disk.

    ``sync_ns`` and ``other_ns`` are the times that the two disks take per write. The result is False if either time is
    unknown (0).
    """
    return other_ns > 0 and sync_ns >= max(SLOW_SYNC_NS, SLOWER_FACTOR * other_ns)


class DiskSpeed:
    """The durations of one replica's recent log writes."""

    def __init__(self) -> None:
        self.histogram = Durations(shortest=16, longest=31)  # all writes, from 0.1 ms to 2 s
        self.last_slow_ns: int | None = None  # when the last write that took ``SLOW_SYNC_NS`` or longer ended
        self._recent: deque[tuple[int, int]] = deque(maxlen=RECENT_WRITES)  # (end time, duration) of each write

    def wrote(self, began_ns: int, ended_ns: int) -> None:
        duration_ns = ended_ns - began_ns
        self._recent.append((ended_ns, duration_ns))
        self.histogram.add(duration_ns)
        if duration_ns >= SLOW_SYNC_NS:
            self.last_slow_ns = ended_ns

    def sync_ns(self, now_ns: int) -> int:
        """Return the mean duration of the recent writes, ignoring the slowest ones. Return 0 if there were too few.

        Unlike a median, the mean also reveals a disk that stalls on every third or fourth write.
        """
        durations = sorted([duration_ns for ended_ns, duration_ns in self._recent if now_ns - ended_ns <= RECENT_NS])
        if len(durations) < FEWEST_WRITES:
            return 0
        kept = durations[:-IGNORED_WRITES]
        return max(1, sum(kept) // len(kept))
