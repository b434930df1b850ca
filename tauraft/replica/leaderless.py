"""Explains why a replica has no leader, for error messages, the log and the status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tauraft.core import Member

if TYPE_CHECKING:
    from tauraft.replica.replica import Replica

SPEAK_AFTER_NS: Final = 3_000_000_000


def unavailable_reason(replica: Replica) -> str:
    """Return a short explanation of why the replica cannot serve requests.

    Return "" while there is a leader, and for the first 3 s without one, because a normal election can take that long.
    """
    since = replica.leaderless_since_ns
    if replica.raft.leader is not None or replica.clock_ns() - since < SPEAK_AFTER_NS:
        return ""
    if replica.suspension is not None:
        return replica.suspension.reason
    membership = replica.raft.membership
    if replica.me not in membership.all_members():
        return "waiting: this node is no member any more; it was removed from the cluster and has not been readmitted"
    voters = sorted(membership.voters)
    away = [member for member in voters if member != replica.me and not replica.is_connected(member.peer_id)]
    if not away:
        return "waiting: all members are running, but no leader has been elected yet"
    names = ", ".join(name_of(replica, member) for member in away)
    return f"waiting: {len(voters) - len(away)} of {len(voters)} members running ({names} not reachable)"


def name_of(replica: Replica, member: Member) -> str:
    """Return a readable name for a member: its host, and its label if that is unique there.

    Without such a label, the end of the peer id distinguishes the members of one host.
    """
    rows = replica.machine.system.replicas
    row = rows.get(member.peer_id)
    if row is None or not row.host:
        return f"peer ...{member.peer_id[-6:]}"
    there = [other.label for other in rows.values() if other.host == row.host]
    if row.label and there.count(row.label) == 1:
        return f"{row.host} ({row.label})"
    return row.host if len(there) == 1 else f"{row.host} (peer ...{member.peer_id[-6:]})"
