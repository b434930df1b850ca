"""Checks that a leader keeps no read waiting for a reply that it does not need (SAFETY 19).

Clients cannot show this fault, because a retry or another read ends the wait.
"""

from __future__ import annotations

from tauraft.core import Raft
from tauraft.core.roles.leader import Leader


class StalledRead(AssertionError):
    """A leader has not answered a read that a majority has confirmed."""


def check_pending_reads(raft: Raft) -> None:
    leader = raft._state
    if not isinstance(leader, Leader) or not leader.reads._rounds:
        return
    oldest = leader.reads._rounds[0][0]
    confirming = {member for member, number in leader.reads._acknowledgements.items() if number >= oldest}
    groups = filter(None, (raft.membership.voters, raft.membership.outgoing))
    if all(len(voters & confirming) > len(voters - confirming) for voters in groups):
        raise StalledRead(f"a read must be answered once a majority has confirmed it, but round {oldest} still waits")
