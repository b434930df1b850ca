"""Measures in time how far a member lags behind the log, and decides whether it is keeping up.

A count of entries says little, because an entry may hold ten bytes or several megabytes. The lag is therefore the age
of the oldest entry that the member lacks. It is 0 in an idle cluster, and small for a member that keeps up under any
load. The classes here do no I/O: the caller passes in the time and the indexes.
"""

from __future__ import annotations

from bisect import bisect_right
from enum import Enum
from typing import Final

from tauraft.core import Index
from tauraft.limits import SECOND_NS
from tauraft.server.replica.pacer import Timing

MAX_MARKS: Final = 256


class HealthLimits:
    """The time limits for assessing a member's health.

    If the election timeout is longer than one second, all limits grow in proportion to it.
    """

    def __init__(self, timing: Timing) -> None:
        unit_ns = int(max(1.0, timing.election_s) * SECOND_NS)
        self.caught_up_ns = unit_ns  # a member with at most this lag has caught up
        self.behind_ns = 2 * unit_ns  # a member has fallen behind if it exceeds this lag for ``grace_ns``
        self.grace_ns = unit_ns
        self.silent_ns = 3 * unit_ns  # the longest acceptable time without an answer or any progress
        self.report_ns = unit_ns  # the interval between reports while entries arrive, and between retries
        self.no_space_ns = 10 * unit_ns  # how long a disk counts as full after a snapshot did not fit
        self.slow_sync_ns = unit_ns // 4


class Timeline:
    """Records when this replica first learned of each log index. Older records are thinned out to bound its size."""

    def __init__(self) -> None:
        self.newest: Index = 0
        self._indexes: list[Index] = []
        self._times_ns: list[int] = []

    def note(self, newest: Index, now_ns: int) -> None:
        """Record that the log ends at ``newest``. The index is lower than before if a new leader has a shorter log."""
        indexes, times_ns = self._indexes, self._times_ns
        if newest < self.newest:
            kept = bisect_right(indexes, newest - 1)
            now_ns = times_ns[kept]
            del indexes[kept:], times_ns[kept:]
        elif newest == self.newest:
            return
        elif len(indexes) >= MAX_MARKS:
            del indexes[1 : MAX_MARKS // 2 : 2], times_ns[1 : MAX_MARKS // 2 : 2]
        self.newest = newest
        indexes.append(newest)
        times_ns.append(now_ns)

    def next_after_ns(self, index: Index) -> int | None:
        """Return when this replica first learned of the entry after ``index``, or None if there is no such entry."""
        return None if index >= self.newest else self._times_ns[bisect_right(self._indexes, index)]


class Phase(Enum):
    CATCHING_UP = 0
    KEEPING_UP = 1
    BEHIND = 2


class LagTracker:
    """Tracks a member's progress through the log, and classifies it as catching up, keeping up or behind.

    The threshold for falling behind is higher than the one for catching up, so that the result does not flap.
    """

    def __init__(self, timeline: Timeline, limits: HealthLimits, now_ns: int) -> None:
        self.phase = Phase.CATCHING_UP
        self.position: Index = 0
        self.advanced_ns = now_ns  # when ``position`` last changed, or the member last showed other progress
        self._timeline, self._limits = timeline, limits
        self._target: Index | None = None
        self._lacks_since_ns: int | None = None  # when the entry after ``position`` became known
        self._late_since_ns: int | None = None

    def restart(self, target: Index, now_ns: int) -> None:
        """Mark the member as catching up until it has reached at least the log index ``target``.

        The lag alone is not enough for a member that has just returned. If it missed only recent entries, its lag is
        small, and it would count as up to date before it had received them.
        """
        self.phase, self._target, self.advanced_ns, self._late_since_ns = Phase.CATCHING_UP, target, now_ns, None

    def observe(self, position: Index, now_ns: int) -> None:
        timeline, limits = self._timeline, self._limits
        if position != self.position:
            self.position, self.advanced_ns, self._lacks_since_ns = position, now_ns, None
        if position >= timeline.newest:
            self._lacks_since_ns = None
        elif self._lacks_since_ns is None:
            self._lacks_since_ns = timeline.next_after_ns(position)
        lag_ns = 0 if self._lacks_since_ns is None else now_ns - self._lacks_since_ns
        if self.phase is not Phase.KEEPING_UP:
            target = self._target
            if target is not None and position >= min(target, timeline.newest) and lag_ns <= limits.caught_up_ns:
                self.phase, self._late_since_ns = Phase.KEEPING_UP, None
        elif lag_ns <= limits.behind_ns:
            self._late_since_ns = None
        elif self._late_since_ns is None:
            # Do not mark the member as behind yet. This process may have been paused itself, while the member's
            # acknowledgement was waiting in the socket.
            self._late_since_ns = now_ns
        elif now_ns - self._late_since_ns >= limits.grace_ns:
            self.phase = Phase.BEHIND

    def lag_ns(self, now_ns: int) -> int:
        return 0 if self._lacks_since_ns is None else now_ns - self._lacks_since_ns

    def is_stalled(self, now_ns: int) -> bool:
        """Return whether the member has had entries to process for a while without making any progress."""
        return min(self.lag_ns(now_ns), now_ns - self.advanced_ns) >= self._limits.silent_ns
