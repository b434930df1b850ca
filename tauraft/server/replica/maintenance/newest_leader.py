"""Moves leadership to the voter with the newest release of the plugins, so that new methods work at once (SAFETY 118).

``releases`` says whose code is newer. A leader that was chosen on request must not simply hand back. The member that has
handed over therefore describes that transfer in its health reports, and a leader decides only when it has a report from
each voter that it can reach.
"""

from __future__ import annotations

from typing import Final

from tauraft.core import Member
from tauraft.limits import SECOND_NS
from tauraft.server.replica.health.frames import Transfer
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.health.states import HealthState
from tauraft.server.replica.maintenance.quota_keeper import QuotaKeeper
from tauraft.server.replica.maintenance.releases import Releases
from tauraft.server.replica.roster import Roster
from tauraft.util.logs import get_logger

_log: Final = get_logger("tauraft.plugins")
RETRY_NS: Final = SECOND_NS  # The delay after a failed transfer doubles each time, because a transfer pauses writes.
MAX_RETRY_NS: Final = 600 * SECOND_NS


class NewestLeader:
    """One replica's part in keeping the newest code in the lead."""

    def __init__(self, roster: Roster, health: HealthMonitor, releases: Releases, quota_keeper: QuotaKeeper) -> None:
        self.needs_ticks = False  # a voter has newer code, and may soon be able to take over
        self._roster, self._raft, self._health = roster, roster.raft, health
        self._releases, self._quota_keeper = releases, quota_keeper
        # The term for which an operator has chosen this leader, and the schemas that the voters had announced then.
        self._chosen: tuple[int, dict[Member, object]] = 0, {}
        self._attempts = self._retry_at_ns = 0

    def note_request(self, *, is_named: bool, stays: bool) -> None:
        """Record that this leader was asked to hand over, or to stay. ``is_named`` says that the caller chose the leader."""
        self._health.remarks.transfer = Transfer(self._raft.term + (not stays), is_named)

    def forget_request(self) -> None:
        self._health.remarks.transfer = Transfer()

    def follow(self, leader: Member | None) -> None:
        """Forget the failed transfers once another member leads. Call this when the leader has changed."""
        self.needs_ticks = False
        if leader not in (None, self._raft.me):
            self._attempts = self._retry_at_ns = 0

    def tick(self, now_ns: int) -> None:
        """Transfer leadership if a voter with newer code can take over. Call this at each tick of a leader."""
        roster, raft, releases = self._roster, self._raft, self._releases
        self.needs_ticks = False
        if not releases.are_mixed:
            return
        others = sorted(raft.membership.voters - {raft.me})
        reports = {one: found[0] for one in others if (found := self._health.report_of(one)) is not None}
        transfers = {one: report.transfer for one, report in reports.items()} | {raft.me: self._health.remarks.transfer}
        if roster.machine.applied_term != raft.term:
            self.needs_ticks = True
            return
        if self._chosen[0] != raft.term and Transfer(raft.term, is_named=True) in transfers.values():
            self._chosen = raft.term, {one: releases.announced_by(one) for one in others}
        passed_over = self._chosen[1] if self._chosen[0] == raft.term else {}
        newer = [
            one
            for one in others
            if releases.is_newer(one, raft.me)
            and passed_over.get(one) != releases.announced_by(one)  # a later deployment ends an operator's choice
            and transfers.get(one) != Transfer(raft.term)  # it is stopping, or an operator has relieved it
        ]
        if not newer:
            return
        health = self._health.members()
        self.needs_ticks = any(health[one].state is not HealthState.UNREACHABLE for one in newer)
        if now_ns < self._retry_at_ns or raft.membership.is_joint or raft.has_pending_change or raft.is_transferring:
            return
        if any(one not in reports and health[one].is_ready for one in others):
            return
        able = [
            one
            for one in newer
            if health[one].state is HealthState.HEALTHY
            and roster.runs_all(one)
            and not reports[one].was_slow_leader
            and not self._quota_keeper.is_too_small(one)
        ]
        if able:
            successor = max(able, key=releases.ranks_of)
            self._retry_at_ns = now_ns + min(RETRY_NS << self._attempts, MAX_RETRY_NS)
            self._attempts += 1
            _log.info("transferring leadership to %s, which has newer plugin code", roster.name_of(successor))
            raft.transfer(successor)
