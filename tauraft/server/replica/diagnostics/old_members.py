"""Explains why a cluster with the data or the members of an earlier release serves no client yet (SAFETY 27)."""

from __future__ import annotations

from tauraft.limits import LOWEST_LEVEL, UPGRADE_STEP
from tauraft.server.replica.maintenance.offers import Offers
from tauraft.server.replica.roster import Roster


def why_level_too_low(roster: Roster, offers: Offers) -> str:
    """Return the reason for closing the gate of a cluster whose level is too low.

    Return "" for a new cluster without old members. It has nothing to serve yet, and its first clients can simply wait in
    the leader's queue.
    """
    state = roster.machine.state
    reason = f"the cluster has yet to rise from level {state.level} to level {LOWEST_LEVEL}"
    old = [
        roster.name_of(member)
        for member in offers.members_below(LOWEST_LEVEL)
        if member != roster.me and offers.row_of(member) is not None
    ]
    if old:
        return f"{reason}, which these members have not announced: {', '.join(old)}. {UPGRADE_STEP}"
    return reason if state.fsms else ""
