"""Plans the membership change by which a member leaves without stopping the others (docs/internals/changing-members.md).

These are pure functions. A plan relies on the members' health, which may be seconds old, so the caller still checks it
with a roll call.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from tauraft.administration.quorum_safety import Standings
from tauraft.core import Member, Membership, MembershipChange, Step, StepKind
from tauraft.replica import HealthState, spare_voters


def plan_departure(
    membership: Membership,
    member: Member,
    standings: Standings,
    heirs: Sequence[Member],
    last_resorts: Collection[Member],
    dead: Collection[Member],
) -> MembershipChange:
    """Return the next change towards the removal of ``member``.

    ``heirs`` are the learners that may get its vote. Those in ``last_resorts`` get it only if no other voter can lead.
    Voters in ``dead`` become learners if the others would have no working majority with them.

    The change removes ``member``, unless it is a leader that no other voter could succeed. The change then only promotes
    a learner, and the caller must transfer leadership and plan again.
    """
    removal = Step(StepKind.REMOVE, member)
    if member not in membership.voters:
        return MembershipChange((removal,))
    others = membership.voters - {member}
    has_successor = any(_is_fit(voter, standings) for voter in others)
    fit = [one for one in heirs if _is_fit(one, standings) and not (has_successor and one in last_resorts)]
    fit.sort(key=lambda one: (one in last_resorts, standings[one].health.state is not HealthState.HEALTHY))
    promotion = [Step(StepKind.ADD_VOTER, one) for one in fit[:1]]
    if promotion and not has_successor and standings[member].is_leader:
        return MembershipChange(tuple(promotion))
    remaining = Membership(others.union(fit[:1]))
    usable = {one: standing.health for one, standing in standings.items() if not standing.reserved_s}
    lost = () if spare_voters(remaining, usable) >= 0 else others.intersection(dead)
    return MembershipChange((*promotion, *(Step(StepKind.ADD_LEARNER, one) for one in sorted(lost)), removal))


def _is_fit(member: Member, standings: Standings) -> bool:
    """Return whether ``member`` could vote and lead, provided that it confirms the roll call."""
    return not replace(standings[member], is_confirmed=True).problem
