"""Decides whether the cluster keeps a working quorum after a membership change, or after a member is stopped.

These are pure functions of the membership and of each member's current status (``Standing``), which ``roll_call``
collects. A step is safe if writes can continue without waiting for any member to return or catch up. Removing or
stopping a member that is already dead is also safe, as long as the others can commit.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TypeAlias

from tauraft.core import Member, Membership
from tauraft.records import dataclass
from tauraft.server.replica import HealthState, ObservedHealth, spare_voters


@dataclass(frozen=True, slots=True)
class Standing:
    """What is known about one member at the time of a decision.

    Attributes:
        health: The verdict of the health model, which can take seconds to notice a failure.
        is_confirmed: The member has stored the newest entry and has just answered a check.
        reserved_s: For how much longer an operator has permission to stop the member, or 0.
        cut_off_from: The peer ids that the member says it has no connection to.
    """

    name: str
    health: ObservedHealth
    is_confirmed: bool = True
    reserved_s: float = 0.0
    cut_off_from: frozenset[str] = frozenset()
    is_leader: bool = False

    @property
    def problem(self) -> str:
        """A sentence that says why the cluster cannot fully rely on the member, or an empty string if it can."""
        if self.reserved_s:
            return f"{self.name} is about to be stopped (reserved for another {self.reserved_s:.0f} s)"
        if not (self.health.counts_for_quorum and self.health.is_ready):
            return f"{self.name} {self.health.describe()}"
        return "" if self.is_confirmed else f"{self.name} did not confirm a test write in time"


Standings: TypeAlias = Mapping[Member, Standing]


@dataclass(frozen=True, slots=True)
class Objection:
    """The reason why removing, promoting or stopping a member is unsafe now.

    ``away`` lists the members whose absence is the cause. ``is_final`` means that the step would be unsafe even if all
    members were healthy, so waiting does not help.
    """

    reason: str
    away: tuple[Member, ...] = ()
    is_final: bool = False


def objection_to_change(before: Membership, after: Membership, standings: Standings) -> Objection | None:
    """Return why changing the membership from ``before`` to ``after`` is unsafe, or None if it is safe."""
    if after.voters == before.voters:
        return None
    added = sorted(after.voters - before.voters)
    unfit = tuple(member for member in added if standings[member].problem)
    if unfit:
        return Objection(_problems(unfit, standings), unfit)
    if not _commits(before, standings):
        return _objection("the cluster cannot commit entries at the moment", _voters(before), standings)
    if not added and _are_lost(before.voters - after.voters, standings):
        return None
    return _objection_to(after, (), standings)


def objection_to_stop(membership: Membership, member: Member, standings: Standings) -> Objection | None:
    """Return why stopping ``member`` is unsafe, or None if it is safe."""
    if member not in _voters(membership):
        return None
    if len(_voters(membership)) < 3:
        how_many = "it is the only voter" if len(_voters(membership)) == 1 else "there are only two voters"
        reason = f"{how_many}, so the cluster stops with it; it takes three voters to tolerate the loss of one"
        return Objection(reason, is_final=len(membership.all_members()) < 3)  # learners may yet be promoted
    if _are_lost([member], standings) and _commits(membership, standings):
        return None
    objection = _objection_to(membership, [member], standings)
    if objection is None and standings[member].is_leader:
        return _objection_to_election(membership, member, standings)
    return objection


def _objection_to_election(membership: Membership, leader: Member, standings: Standings) -> Objection | None:
    """Return an ``Objection`` unless the other voters could certainly elect a successor to ``leader``.

    The healthy voters other than ``leader`` must form a majority, and one of them must be connected to such a majority.

    A voter with a ``problem``, such as a missing plugin, is not counted, even though it may still vote. It may be
    unable to lead. If its log is the longest, it also refuses to vote for any other candidate.
    """
    remaining = _voters(membership) - {leader}
    fit = {member for member in remaining if not standings[member].problem}

    def is_majority(members: set[Member]) -> bool:
        return all(len(members & half) > len(half) // 2 for half in (membership.voters, membership.outgoing) if half)

    if not is_majority(fit):
        return _objection("it is the leader, and the others might not elect a successor", remaining, standings)
    reached = {one: {other for other in fit if other.peer_id not in standings[one].cut_off_from} for one in fit}
    if any(map(is_majority, reached.values())):
        return None
    apart = tuple(member for member in sorted(fit) if reached[member] != fit)
    names = ", ".join(standings[member].name for member in apart)
    return Objection(f"it is the leader, and these possible successors are not connected to each other: {names}", apart)


def _objection_to(membership: Membership, stopped: Collection[Member], standings: Standings) -> Objection | None:
    """Return an ``Objection`` unless ``membership`` has a working quorum without the members in ``stopped``."""
    usable = {
        member: standing.health
        for member, standing in standings.items()
        if standing.is_confirmed and not standing.reserved_s and member not in stopped
    }
    if spare_voters(membership, usable) >= 0:
        return None
    remaining = _voters(membership).difference(stopped)
    for voters in filter(None, (membership.voters, membership.outgoing)):
        working = sum(member in usable and usable[member].counts_for_quorum for member in voters)
        if working <= len(voters) // 2:
            result = f"{working} of {len(voters)} voters would be working, and a quorum needs {len(voters) // 2 + 1}"
            return _objection(result, remaining, standings)
    return _objection("no remaining voter would be able to lead", remaining, standings)


def _objection(result: str, voters: Collection[Member], standings: Standings) -> Objection:
    away = tuple(member for member in sorted(voters) if standings[member].problem)
    return Objection(f"{result}: {_problems(away, standings)}" if away else result, away)


def _problems(members: Collection[Member], standings: Standings) -> str:
    return "; ".join(standings[member].problem for member in members)


def _commits(membership: Membership, standings: Standings) -> bool:
    """Return whether a quorum has just confirmed a write."""
    return all(
        sum(standings[member].is_confirmed for member in voters) > len(voters) // 2
        for voters in (membership.voters, membership.outgoing)
        if voters
    )


def _are_lost(members: Collection[Member], standings: Standings) -> bool:
    """Return whether all of ``members`` are dead or have stopped storing entries. A member that is only slow is not
    lost.
    """
    return not any(
        standing.is_confirmed or standing.health.is_progressing or standing.health.state is HealthState.UNKNOWN
        for standing in (standings[member] for member in members)
    )


def _voters(membership: Membership) -> frozenset[Member]:
    return membership.voters | membership.outgoing
