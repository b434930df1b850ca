"""When a replica ticks. A tick is Raft's unit of time; a replica also does its regular duties then.

A leader ticks by its own clock and sends its heartbeats then; while nothing happens, it leaves out every second tick. A follower ticks when
a heartbeat arrives, so that an idle one wakes only once for both, and by its own clock only if the leader is late. One call may stand for
several ticks, so time-outs, which are counted in ticks, keep their length. A replica without peers ticks seldom.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.records import dataclass

IDLE_PACE: Final = 2  # ticks that an idle leader takes at once


@dataclass(frozen=True, slots=True)
class Timing:
    """How often Raft ticks. An election time-out is drawn from [election, 2 x election)."""

    heartbeat_s: float = 0.1
    election_s: float = 1.0

    @property
    def election_ticks(self) -> int:
        return max(2, round(self.election_s / self.heartbeat_s))


class Pacer:
    """Asked in every turn of the replica. It does nothing itself."""

    def __init__(self, timing: Timing, now_ns: int) -> None:
        self.next_tick_ns = self._last_tick_ns = self._heard_ns = now_ns
        self.is_alone = False
        self.has_ticked = False  # in this turn
        self.has_heard_leader = False  # in this turn
        self._pace = 1  # how many ticks the time until the next one stands for
        self._heartbeat_ns = int(timing.heartbeat_s * SECOND_NS)
        # A leader without peers hears from nobody, and thousands of such replicas must be able to idle in one process. Half an election
        # time-out, because the cluster's clock stops one whole time-out after a tick (SAFETY 18).
        self._alone_ns = int(timing.election_s / 2 * SECOND_NS)

    @property
    def _period_ns(self) -> int:
        return self._alone_ns if self.is_alone else self._heartbeat_ns

    def set_alone(self, is_alone: bool, now_ns: int) -> None:
        """``is_alone``: the replica has no peers."""
        if self.is_alone and not is_alone:
            # It ticked seldom: tick sooner now, but not at once, since something may wait for a number of ticks to
            # pass.
            self.next_tick_ns = min(self.next_tick_ns, now_ns + self._heartbeat_ns)
        self.is_alone = is_alone

    def role_changed(self, now_ns: int) -> None:
        """After a change of role, the next tick is due within one period."""
        if now_ns + self._period_ns < self.next_tick_ns:
            self.next_tick_ns, self._pace = now_ns + self._period_ns, 1

    def heard_leader(self) -> None:
        self.has_heard_leader = True

    def ticks_due(self, now_ns: int, may_idle: Callable[[], bool]) -> int:
        """How many ticks to take in this turn; none before ``next_tick_ns``, unless the leader was heard. ``may_idle``: is this a leader for
        which nothing happens?
        """
        period = self._period_ns
        has_heard_leader, self.has_heard_leader = self.has_heard_leader, False
        self.has_ticked = False
        ticks = 1
        if now_ns >= self.next_tick_ns:
            # Take only the ticks that were left out on purpose. If this process was stopped for longer, it must first hear what the others
            # sent meanwhile: otherwise it would take its leader for dead.
            ticks, self._pace = self._pace, IDLE_PACE if not self.is_alone and may_idle() else 1
            self.next_tick_ns += self._pace * period
            if self.next_tick_ns < now_ns + period // 2:
                self.next_tick_ns, self._pace = now_ns + period // 2, 1
        elif has_heard_leader:
            # The next tick is due after 1.5 times the last interval between heartbeats. If the replica ticked by its own clock just before
            # this heartbeat, it waits for the next one: otherwise it would tick just before every heartbeat, for ever.
            interval = min(max(now_ns - self._heard_ns, period), IDLE_PACE * period)
            self._heard_ns = now_ns
            self.next_tick_ns, self._pace = now_ns + interval * 3 // 2, interval * 3 // (2 * period)
            if now_ns - self._last_tick_ns < period * 9 // 10:
                return 0
        else:
            return 0
        self._last_tick_ns = now_ns
        self.has_ticked = True
        return ticks
