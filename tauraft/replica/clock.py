"""The clocks that a node is given, and the two cluster clocks from which a leader stamps entries (SAFETY 15 to 20).

``Clock`` is the only way in which any part of a node learns the time. The real one (``engine.SystemClock``) reads the machine's clocks, the
simulator's a simulated one: so the same seed always gives the same run.

``ClusterClock`` is pure. It is told when this node leads, how much time passed on the voters' clocks by their heartbeat replies, and which
stamps were seen. From that it computes the `now` and `wall` of the next entry. Invariants:

- `now` never goes back. It starts at the greatest stamp in this replica's log or on a heartbeat: so a change of leader never makes a
  deadline come early. It may come late, by the time without a leader.
- between two heartbeat rounds that a quorum confirmed, `now` advances by at most one election time-out, and at most 1.01 times the voters'
  median elapsed time: one clock that runs fast, or a machine that was resumed, cannot expire the others' holds.
- `now` never goes faster than the leader's clock. Time that it did not count (the leader was stopped, or its clock ran ahead of the others)
  is never made up, because a hold granted meanwhile would end too early by that time. Instead, all holds end later by it.
- both clocks are held back while many timers are due (``hold_back``, from ``machine.timers``); that time is not counted either.
- `wall` is for cron only: the leader's clock, kept within a bound of the voters' median. Until a quorum has answered a new leader's first
  round, `wall` stands still, because the leader's own clock may be years off. It never goes back by itself. If the voters' clocks were set
  back by more than ``SET_BACK_NS``, the leader proposes a ``SetWall`` (docs/internals/queues-and-cron.md); after a smaller step, `wall` waits until they
  have caught up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from tauraft.limits import SECOND_NS

WALL_BOUND_NS = 2 * SECOND_NS
SET_BACK_NS = 30 * SECOND_NS  # smaller differences between leaders' clocks must not set it back and forth
MAX_LEAD_NS = (
    60 * SECOND_NS
)  # a client may have seen `now` so far ahead of ours: more than any time without a heartbeat


class Clock(Protocol):
    def monotonic_ns(self) -> int: ...

    def boottime_ns(self) -> int:
        """A clock that also counts while the machine is suspended (macOS: CLOCK_MONOTONIC)."""

    def wall_ns(self) -> int: ...


def median(values: Iterable[int]) -> int:
    """The lower median: with an even count, the smaller of the two in the middle (the cautious one)."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]


class ClusterClock:
    """Gives the stamps of a leader's entries; on a follower it only remembers the greatest stamp seen."""

    def __init__(self, clock: Clock, election_timeout_ns: int) -> None:
        self._clock = clock
        self._election_timeout_ns = election_timeout_ns
        self._greatest_now = 0
        self._greatest_wall = 0
        self._lead_now = self._anchor_now = 0
        self._lead_monotonic = self._anchor_monotonic = 0
        self._wall_median: int | None = None
        self._walls: list[int] = []
        self._voters = 1
        self.is_held_back = False  # at the last stamp
        self.hold_back: Callable[[int, int], tuple[int, int]] = lambda now_ns, wall_ns: (now_ns, wall_ns)

    def saw(self, now_ns: int) -> None:
        """``now`` of a leader's heartbeat."""
        if now_ns > self._greatest_now:
            self._greatest_now = now_ns

    def saw_in_log(self, now_ns: int, wall_ns: int) -> None:
        """The last stamp in this replica's log. Its `wall` is taken even if it is less than before: it was set back
        then.
        """
        self.saw(now_ns)
        self._greatest_wall = wall_ns

    def start_leading(self) -> None:
        self._lead_now = self._anchor_now = self._greatest_now
        self._lead_monotonic = self._anchor_monotonic = self._clock.monotonic_ns()
        self._wall_median = None

    def confirmed(
        self,
        leads_of_other_voters_ns: Iterable[int],
        walls_of_other_voters_ns: Iterable[int],
        voters: int | None = None,
    ) -> None:
        """A quorum answered a heartbeat round.

        ``leads_of_other_voters_ns``: how much more time has passed on each voter's clock than on ours since this node leads. ``voters``:
        how many voters there are, with this one, if the wall clocks of some are not known.

        These are totals since the leadership began, not one round's share: so a delayed message affects one round only, and does not slow
        the clock for good.
        """
        reading = self._clock.monotonic_ns()
        now = self._now_at(reading)
        # If this process was stopped or no quorum answered for longer than `now` may advance, that time is not counted.
        self._lead_now -= max(0, self._anchor_now + reading - self._anchor_monotonic - now)
        elapsed = reading - self._lead_monotonic + median([0, *leads_of_other_voters_ns])
        allowed = self._lead_now + elapsed * 101 // 100
        self._anchor_now = max(self._anchor_now, min(now, allowed))
        self._anchor_monotonic = reading
        self._walls = [self._clock.wall_ns(), *walls_of_other_voters_ns]
        self._voters = len(self._walls) if voters is None else voters
        self._wall_median = median(self._walls)

    def _now_at(self, reading: int) -> int:
        return self._anchor_now + max(0, min(reading - self._anchor_monotonic, self._election_timeout_ns))

    def stamp(self) -> tuple[int, int]:
        """(now_ns, wall_ns) for an entry appended at this moment. Call it only while leading."""
        reading_ns, wall_ns = self._now_at(self._clock.monotonic_ns()), self._greatest_wall
        if self._wall_median is not None or not wall_ns:
            wall_ns = max(wall_ns, self._clamped_wall())
        held_ns = self.hold_back(reading_ns, wall_ns)
        self.is_held_back = held_ns != (reading_ns, wall_ns)
        now_ns, wall_ns = held_ns
        self._greatest_now, self._greatest_wall = max(self._greatest_now, now_ns), max(self._greatest_wall, wall_ns)
        not_counted_ns = reading_ns - self._greatest_now
        if not_counted_ns > 0:
            self._lead_now -= not_counted_ns
            self._anchor_now -= not_counted_ns
        return self._greatest_now, self._greatest_wall

    def time_of_read_ns(self, seen_now_ns: int, *, is_leading: bool) -> int:
        """`now` for a read at this moment. ``seen_now_ns``: the latest that its client has seen."""
        # The leader's own clock, or its last heartbeat's. After ``read_index`` that is no older than the request.
        now_ns = self.stamp()[0] if is_leading else self._greatest_now
        # A new leader's clock may be a little behind the time that the last one gave to readers.
        return max(now_ns, seen_now_ns) if seen_now_ns < now_ns + MAX_LEAD_NS else now_ns

    def set_wall_back(self, wall_ns: int) -> int | None:
        """The cluster's `wall` is ``wall_ns``. Returns what it must be set back to, and uses that from now on; None if it need not be."""
        # A majority of all voters must agree, not only of those heard: one wrong clock and one silent voter must not set it back.
        behind = sum(wall_ns - wall > SET_BACK_NS for wall in self._walls)
        if self._wall_median is None or behind <= self._voters // 2:
            return None
        self._greatest_wall = self._clamped_wall()
        return self._greatest_wall

    def _clamped_wall(self) -> int:
        wall, voters = self._clock.wall_ns(), self._wall_median
        return wall if voters is None else min(max(wall, voters - WALL_BOUND_NS), voters + WALL_BOUND_NS)

    def until_now_ns(self, deadline_ns: int) -> int | None:
        """How long until `now` reaches ``deadline_ns``, by the local clock. None: not before a quorum answers a round.

        `now` may stand still at present: a caller that waited for ``deadline_ns`` minus the last stamp would wake too
        early, again and again.
        """
        if deadline_ns <= self._greatest_now:
            return 0
        needed = deadline_ns - self._anchor_now
        if needed > self._election_timeout_ns:
            return None
        return max(0, needed - (self._clock.monotonic_ns() - self._anchor_monotonic))

    def until_wall_ns(self, deadline_ns: int) -> int | None:
        """The same for `wall`. None while the voters' median holds it back, or is not known."""
        if deadline_ns <= self._greatest_wall:
            return 0
        if self._wall_median is None or deadline_ns > self._wall_median + WALL_BOUND_NS:
            return None
        if deadline_ns <= self._wall_median - WALL_BOUND_NS:
            return 0
        return max(0, deadline_ns - self._clock.wall_ns())

    @property
    def greatest_now_ns(self) -> int:
        return self._greatest_now
