"""Decides when a leader with a slow disk transfers leadership, and to whom (docs/internals/slow-disks.md).

A leader applies an entry only after it has synced the entry to its own disk, and it answers nothing during a sync. A
slow disk on the leader therefore slows the whole cluster. A slow follower does not, because the other members form a
majority without it.

``SlowLeaderPolicy`` makes the decision and does no I/O. Its inputs are this replica's ``DiskSpeed`` and the other
voters' reports. ``Handover`` collects these inputs from a replica, starts the transfer and logs the warnings.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from tauraft.core import Member
from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.server.replica.health.disk_speed import RECENT_NS, SLOW_SYNC_NS, DiskSpeed, is_much_slower
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.roster import Roster
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.node")
PERSISTENT_NS: Final = 5 * SECOND_NS  # how long the leader's disk must stay much slower than another voter's
# If a leader has no slow write for this long, the load of leading is not what slows its disk.
PROOF_NS: Final = 10 * SECOND_NS
# The delay after a failed transfer; it doubles each time, because a transfer pauses writes.
RETRY_NS: Final = 10 * SECOND_NS
MAX_RETRY_NS: Final = 600 * SECOND_NS
REVIEW_NS: Final = SECOND_NS // 2
FRESH_NS: Final = 10 * SECOND_NS  # an older report is ignored
REPEAT_WARNING_NS: Final = 600 * SECOND_NS

NO_FAST_MAJORITY: Final = "the other voters that are up to date and known to be much faster do not form a majority"
FOLLOWS_LEADERSHIP: Final = "the disk became slow when this member took over from a leader that was slow too"
ALL_WERE_SLOW: Final = "every voter that could take over was a slow leader within the last hour"
TRANSFER_FAILED: Final = "the last transfer has not succeeded"


@dataclass(frozen=True, slots=True)
class Voter:
    """What the leader knows about another voter. The defaults describe a voter that reports nothing.

    Attributes:
        sync_ns: The recent duration of its log writes, or 0 if that is unknown.
        is_ready: It has stored and applied the log, and has every active plugin.
        was_slow_leader: Within the last ``remarks.QUARANTINE_NS``, it was the leader while its disk was much slower than
            another voter's.
        ranks: How new its releases of the plugins are (``Releases.ranks_of``).
    """

    member: Member
    sync_ns: int = 0
    is_ready: bool = False
    was_slow_leader: bool = False
    ranks: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Decision:
    """The decision about a leader with a slow disk: either a ``successor``, or an ``obstacle`` to the transfer."""

    successor: Member | None = None
    obstacle: str = ""


class SlowLeaderPolicy:
    """Decides whether a leader should step down because its disk is slow. Each term has its own instance."""

    def __init__(self, disk: DiskSpeed, now_ns: int) -> None:
        self._disk = disk
        self._calm_since_ns = now_ns  # the start of the term, or the last slow write that has been noticed
        self._may_be_slow_from_leading = disk.sync_ns(now_ns) < SLOW_SYNC_NS
        self._slower_since_ns: int | None = None
        self._attempts: Counter[Member] = Counter()
        self._retry_at_ns = now_ns

    def is_disk_slow(self, now_ns: int) -> bool:
        """Record the leader's disk speed, and return whether the disk is so slow that ``decide`` must be called.

        Call this regularly.
        """
        last_slow_ns = self._disk.last_slow_ns
        # An idle leader does not call this method, so a long calm period may have passed unnoticed. Check for one
        # before recording the newest slow write.
        if now_ns - self._calm_since_ns >= PROOF_NS:
            self._may_be_slow_from_leading = False
        self._calm_since_ns = max(self._calm_since_ns, last_slow_ns or 0)
        if last_slow_ns is None or now_ns - last_slow_ns > RECENT_NS or self._disk.sync_ns(now_ns) < SLOW_SYNC_NS:
            self._slower_since_ns = None
            return False
        return True

    def decide(self, others: Sequence[Voter], now_ns: int) -> Decision | None:
        """Decide whether to transfer leadership.

        Return None unless the leader's disk has been much slower than another voter's for ``PERSISTENT_NS``.
        """
        own_ns = self._disk.sync_ns(now_ns)
        faster = [voter for voter in others if is_much_slower(own_ns, voter.sync_ns)]
        if not faster:
            self._slower_since_ns = None
            return None
        if self._slower_since_ns is None:
            self._slower_since_ns = now_ns
        # Measure up to the last slow write, not up to now. If writes are rare, a short stall keeps the mean high for a
        # long time.
        if (self._disk.last_slow_ns or 0) - self._slower_since_ns < PERSISTENT_NS:
            return None
        # This obstacle comes first because only the first is logged, and the former leader may still seem slow.
        if self._may_be_slow_from_leading and any(voter.was_slow_leader for voter in others):
            return Decision(obstacle=FOLLOWS_LEADERSHIP)
        ready = [voter for voter in faster if voter.is_ready]
        if len(ready) <= (len(others) + 1) // 2:
            return Decision(obstacle=NO_FAST_MAJORITY)  # the next leader would wait for this disk as well
        successors = [voter for voter in ready if not voter.was_slow_leader]
        if not successors:
            return Decision(obstacle=ALL_WERE_SLOW)
        if now_ns < self._retry_at_ns:
            return Decision(obstacle=TRANSFER_FAILED)
        successor = min(
            successors, key=lambda voter: (self._attempts[voter.member], [-rank for rank in voter.ranks], voter.sync_ns)
        ).member
        self._retry_at_ns = now_ns + min(RETRY_NS << self._attempts.total(), MAX_RETRY_NS)
        self._attempts[successor] += 1
        return Decision(successor)


class Handover:
    """Transfers a replica's leadership when ``SlowLeaderPolicy`` finds that its disk is too slow."""

    def __init__(self, roster: Roster, health: HealthMonitor, ranks_of: Callable[[Member], tuple[int, ...]]) -> None:
        self._roster, self._health, self._ranks_of = roster, health, ranks_of
        self._policy: SlowLeaderPolicy | None = None
        self._term = 0
        # A restart forgets this time. That is safe, because a member is chosen as a successor only after it has
        # reported fast log writes.
        self._review_at_ns = self._warn_at_ns = 0

    def tick(self, now_ns: int) -> None:
        """Transfer leadership or log a warning if the leader's disk is too slow. Call this at each tick of a leader."""
        roster, raft, health = self._roster, self._roster.raft, self._health
        if self._policy is None or self._term != raft.term:
            self._policy, self._term, self._warn_at_ns = SlowLeaderPolicy(health.disk_speed, now_ns), raft.term, 0
        if now_ns < self._review_at_ns or not self._policy.is_disk_slow(now_ns):
            return
        self._review_at_ns = now_ns + REVIEW_NS
        health.ask_for_reports()
        if raft.membership.is_joint or raft.has_pending_change or raft.status().transferee is not None:
            return
        decision = self._policy.decide(self._other_voters(now_ns), now_ns)
        if decision is None:
            return
        health.remarks.led_slowly_ns = now_ns
        sync_s = health.disk_speed.sync_ns(now_ns) / SECOND_NS
        found = f"this leader's disk is slow: a write takes {sync_s:.2f} s, much longer than on other members"
        if decision.successor is not None:
            _log.warning("%s; transferring leadership to %s", found, roster.name_of(decision.successor))
            raft.transfer(decision.successor)
        elif now_ns >= self._warn_at_ns:
            self._warn_at_ns = now_ns + REPEAT_WARNING_NS
            _log.warning("%s; it remains the leader, because %s", found, decision.obstacle)

    def _other_voters(self, now_ns: int) -> list[Voter]:
        roster, health = self._roster, self._health
        members, voters = health.members(), []
        for member in sorted(roster.raft.membership.voters - {roster.me}):
            found = health.report_of(member)
            if found is None or now_ns - found[1] > FRESH_NS:
                voters.append(Voter(member))
            else:
                is_ready = members[member].is_ready and roster.runs_all(member)
                ranks = self._ranks_of(member)
                voters.append(Voter(member, found[0].health.sync_ns, is_ready, found[0].was_slow_leader, ranks))
        return voters
