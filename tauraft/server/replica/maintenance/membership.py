"""Decides which membership changes a leader makes by itself (docs/internals/changing-members.md).

The leader promotes learners that have caught up, replaces or demotes dead voters, and removes members that have been
dead for a long time. This module does no I/O. The replica proposes the changes that it returns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final

from tauraft.core import Member, Membership, MembershipChange, Step, StepKind
from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.server.replica.gate import Gate
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.health.states import HealthState, ObservedHealth
from tauraft.server.replica.maintenance import replacement
from tauraft.server.replica.maintenance.absences import Absences
from tauraft.server.replica.maintenance.quota_keeper import QuotaKeeper
from tauraft.server.replica.maintenance.replacement import Domain, Replacement, choose_demotions, choose_replacement
from tauraft.server.replica.replica_config import ReplicaConfig
from tauraft.server.replica.roster import Roster
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.node")
RUNG_SIZES: Final = (1, 3, 5)  # voters grow 1 -> 3 -> 5, each in one joint change


@dataclass(frozen=True, slots=True)
class DueChange:
    """A membership change that the leader should propose.

    ``replacement`` is set if a learner replaces a dead voter. ``demoted`` lists dead voters that nobody replaces. ``gone``
    is set if an unreachable member is removed.
    """

    change: MembershipChange
    replacement: Replacement | None = None
    demoted: Sequence[Member] = ()
    gone: Member | None = None


class MembershipUpkeep:
    """Decides which membership change one leader should propose next.

    Of ``config``, ``max_voters`` limits promotions, and ``expect`` limits demotions. ``forget_after_s`` is how long a
    learner may be unreachable before the leader removes it. This keeps replaced hosts from remaining members forever. A
    value of 0 turns the removal off.
    """

    def __init__(
        self,
        roster: Roster,
        health: HealthMonitor,
        gate: Gate,
        absences: Absences,
        quota_keeper: QuotaKeeper,
        config: ReplicaConfig,
    ) -> None:
        self._roster, self._health, self._gate = roster, health, gate
        self._absences, self._quota_keeper = absences, quota_keeper
        self._max_voters, self._expect = config.max_voters, config.expect
        self._forget_after_ns = int(config.forget_after_s * SECOND_NS)
        self._replaced_ns: int | None = None

    def change(self, now_ns: int) -> DueChange | None:
        """Return the membership change that is due, if any. Call ``has_begun`` after proposing it."""
        raft, monitor = self._roster.raft, self._health
        membership = raft.membership
        if not membership.learners and monitor.is_quiet and not self._absences.has_records:
            self._absences.reset()  # all members are healthy voters
            return None
        health = monitor.members()
        self._absences.look(health, now_ns)
        if membership.is_joint or raft.has_pending_change:
            return None
        caught_up = [member for member in sorted(membership.learners) if self._is_due_for_promotion(member)]
        caught_up.sort(key=lambda member: health[member].state is not HealthState.HEALTHY)  # slow disks come last
        dead = [member for member in self._absences.dead_for(replacement.DEAD_AFTER_NS) if member in membership.voters]
        return (
            self._promotion(membership, dead, caught_up)
            or self._replacement(now_ns, membership, dead, caught_up)
            or (None if caught_up else self._demotion(membership, dead, health))
            or self._removal(membership)
        )

    def _promotion(self, membership: Membership, dead: list[Member], caught_up: list[Member]) -> DueChange | None:
        """Return a change that promotes caught-up learners to reach the next odd number of voters.

        An even number of voters would need a larger majority without tolerating more failures. Voters that are ``dead``
        do not count towards the number, because they are due to be replaced.
        """
        voters = len(membership.voters)
        if voters == 1 and self._gate.reason:
            return None  # another leader might not know why the gate is closed (SAFETY 109)
        for size in RUNG_SIZES:
            if voters < size <= self._max_voters and voters - len(dead) + len(caught_up) >= size:
                return DueChange(
                    MembershipChange(tuple(Step(StepKind.ADD_VOTER, m) for m in caught_up[: size - voters]))
                )
        return None

    def _replacement(
        self, now_ns: int, membership: Membership, dead: list[Member], caught_up: list[Member]
    ) -> DueChange | None:
        """Return a change in which a learner replaces a voter that has been silent or stuck for 30 s (SAFETY 26)."""
        if self._replaced_ns is not None and now_ns - self._replaced_ns < replacement.DEAD_AFTER_NS:
            return None
        found = choose_replacement(membership.voters, dead, caught_up, self._domain_of)
        if found is None:
            return None
        steps = (Step(StepKind.ADD_VOTER, found.by), Step(StepKind.ADD_LEARNER, found.dead))
        return DueChange(MembershipChange(steps), found)

    def _demotion(
        self, membership: Membership, dead: list[Member], health: Mapping[Member, ObservedHealth]
    ) -> DueChange | None:
        most = max(size for size in RUNG_SIZES if size <= self._max_voters)
        if len(membership.voters) > most + 1:
            return None  # an operator has added these voters, and promotions would not restore their failure tolerance
        working = sum(health[member].counts_for_quorum for member in membership.voters)
        demoted = choose_demotions(len(membership.voters), working, dead, self._expect)
        steps = tuple(Step(StepKind.ADD_LEARNER, member) for member in demoted)
        return DueChange(MembershipChange(steps), demoted=demoted) if steps else None

    def _removal(self, membership: Membership) -> DueChange | None:
        for member in self._absences.dead_for(self._forget_after_ns) if self._forget_after_ns else ():
            if member in membership.learners:
                return DueChange(MembershipChange((Step(StepKind.REMOVE, member),)), gone=member)
        return None

    def has_begun(self, due: DueChange, now_ns: int) -> None:
        if due.gone is not None:
            _log.warning(
                "removed member %s, which was unreachable for %s; it will rejoin if it is disposable or is restarted",
                due.gone.peer_id,
                timedelta(seconds=self._forget_after_ns // SECOND_NS),
            )
        for member in due.demoted:
            _log.warning("voter %s is unreachable or stores nothing, so it becomes a learner", member.peer_id)
        if (found := due.replacement) is not None:
            self._replaced_ns = now_ns
            _log.warning(
                "voter %s is unreachable or stores nothing: %s votes in its place", found.dead.peer_id, found.by.peer_id
            )

    def _domain_of(self, member: Member) -> Domain:
        row = self._roster.machine.system.replicas.get(member.peer_id)
        return (member.peer_id, "") if row is None else (row.machine_id, row.disk)

    def _is_due_for_promotion(self, learner: Member) -> bool:
        return (
            self._health.is_stable(learner) and self.may_vote(learner) and not self._quota_keeper.is_too_small(learner)
        )

    def may_vote(self, learner: Member) -> bool:
        """Return whether ``learner`` has every active plugin, and is not barred from voting by its join token."""
        return learner.peer_id not in self._roster.machine.system.lasting_learners and self._roster.runs_all(learner)
