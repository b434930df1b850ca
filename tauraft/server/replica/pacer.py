"""Decides when a replica ticks. A tick is Raft's unit of time, and also triggers the replica's periodic maintenance.

A leader ticks by its own clock, and sends heartbeats at each tick. An idle leader skips every second tick. A follower
ticks when a heartbeat arrives, so that it does not have to wake up separately for the tick. It ticks by its own clock
only if the heartbeat is late. A replica without peers ticks rarely.

Raft counts its timeouts in ticks. Skipped ticks are counted at the next wakeup, so the timeouts keep their length.

An idle replica may be *quiescent* (see ``quiescence``). Its ticks are then due at the same times, but the node's shared
timer triggers them instead of the replica's own timer. The replica stops being quiescent as soon as anything else makes
it tick.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.limits import READ_LAG_S, SECOND_NS
from tauraft.records import dataclass

IDLE_PACE: Final = 2  # an idle leader combines this many ticks into one


@dataclass(frozen=True, slots=True)
class Timing:
    """Raft's heartbeat interval and election timeout.

    Each actual election timeout is drawn at random from [election_s, 2 * election_s). ``read_lag_s`` is how far the
    time of a linearizable query may be behind the leader's clock (SAFETY 52).
    """

    heartbeat_s: float = 0.1
    election_s: float = 1.0
    read_lag_s: float = READ_LAG_S

    @property
    def election_ticks(self) -> int:
        return max(2, round(self.election_s / self.heartbeat_s))


class Pacer:
    """Computes when a replica's next tick is due. The replica polls it; it has no timer of its own."""

    def __init__(self, timing: Timing, now_ns: int) -> None:
        self.next_tick_ns = self._last_tick_ns = self._heard_ns = now_ns
        self.is_alone = False
        self.is_quiescent = False
        self.has_ticked = False  # in this turn
        self.has_heard_leader = False  # in this turn
        self._has_had_leader = False
        self._pace = 1  # the number of ticks that the current interval stands for
        self._heartbeat_ns = int(timing.heartbeat_s * SECOND_NS)
        # A replica without peers ticks rarely, so that thousands of them can idle in one process. The interval is half
        # an election timeout, because the cluster's clock stops if a full election timeout passes without a tick
        # (SAFETY 18).
        self._alone_ns = int(timing.election_s / 2 * SECOND_NS)

    @property
    def _period_ns(self) -> int:
        return self._alone_ns if self.is_alone else self._heartbeat_ns

    def set_alone(self, is_alone: bool, now_ns: int) -> None:
        """Record whether the replica is the cluster's only member, in which case it ticks less often."""
        if self.is_alone and not is_alone:
            # Bring the next tick forward, but do not tick at once, because some waits are measured in ticks.
            self.next_tick_ns = min(self.next_tick_ns, now_ns + self._heartbeat_ns)
        self.is_alone = is_alone

    def role_changed(self, now_ns: int) -> None:
        """Ensure that the next tick is due within one period. Call this when the replica's Raft role changes."""
        self.is_quiescent = False
        if now_ns + self._period_ns < self.next_tick_ns:
            self.next_tick_ns, self._pace = now_ns + self._period_ns, 1

    def heard_leader(self) -> None:
        self.has_heard_leader = self._has_had_leader = True

    def silence_ns(self, now_ns: int) -> int:
        """Return how long ago the last heartbeat of another member arrived, or 0 if none ever has."""
        return now_ns - self._heard_ns if self._has_had_leader else 0

    def quiesce_until(self, next_tick_ns: int) -> None:
        """Mark an idle leader as driven by the node's shared heartbeat timer, which next fires at ``next_tick_ns``."""
        self.is_quiescent, self.next_tick_ns, self._pace = True, next_tick_ns, IDLE_PACE

    def heard_brief_heartbeat(self, now_ns: int) -> None:
        """Mark this follower as idle, and postpone its next tick.

        Call this when a ``BriefHeartbeat`` arrives. A leader sends that kind of heartbeat only while it is idle.
        """
        self.is_quiescent, self._heard_ns, self._pace = True, now_ns, IDLE_PACE * 3 // 2
        self.next_tick_ns = now_ns + self._pace * self._heartbeat_ns

    def ticks_due(self, now_ns: int, may_idle: Callable[[], bool]) -> int:
        """Return the number of ticks to perform now, and schedule the next tick.

        A tick is due at ``next_tick_ns``. A follower also ticks once when a heartbeat arrives, unless it has just
        ticked. This saves it from waking up separately for its own timer.

        ``may_idle()`` must return whether this replica is an idle leader, which may tick less often.
        """
        period = self._period_ns
        has_heard_leader, self.has_heard_leader = self.has_heard_leader, False
        self.has_ticked = False
        if now_ns >= self.next_tick_ns or has_heard_leader:
            self.is_quiescent = False
        ticks = 1
        if now_ns >= self.next_tick_ns:
            # Count only the ticks that were skipped on purpose, even if this process was paused for longer. After a
            # pause, the replica must first read the messages that have arrived, or it would wrongly consider its leader
            # dead.
            ticks, self._pace = self._pace, IDLE_PACE if not self.is_alone and may_idle() else 1
            self.next_tick_ns += self._pace * period
            if self.next_tick_ns < now_ns + period // 2:
                self.next_tick_ns, self._pace = now_ns + period // 2, 1
        elif has_heard_leader:
            # Schedule the next tick for 1.5 times the last interval between heartbeats, so that the next heartbeat
            # normally comes first. If the replica has just ticked by its own clock, do not tick again for this
            # heartbeat. Otherwise the replica would keep ticking just before every heartbeat.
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
