"""Why a replica has no leader, in a clause: errors, the log and the status give it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tauraft.core import Member

if TYPE_CHECKING:
    from tauraft.replica.replica import Replica

SPEAK_AFTER_NS: Final = 3_000_000_000


def unavailable_reason(replica: Replica) -> str:
    """Why nothing is served. Empty while there is a leader, and for the first 3 s without one, since an election takes
    that long.
    """
    since = replica.leaderless_since_ns
    if replica.raft.leader is not None or replica.clock_ns() - since < SPEAK_AFTER_NS:
        return ""
    if replica.suspension is not None:
        return replica.suspension.reason
    membership = replica.raft.membership
    if replica.me not in membership.all_members():
        return "waiting: this node is no member any more, and nobody has let it in again"
    voters = sorted(membership.voters)
    away = [member for member in voters if member != replica.me and not replica.is_connected(member.peer_id)]
    if not away:
        return "waiting: all members are running, and none of them leads yet"
    names = ", ".join(name_of(replica, member) for member in away)
    return f"waiting: {len(voters) - len(away)} of {len(voters)} members running ({names} not reachable)"


def name_of(replica: Replica, member: Member) -> str:
    """The name of the member's host if no other member runs there, otherwise with its label or the end of its peer id."""
    rows = replica.machine.system.replicas
    row = rows.get(member.peer_id)
    if row is None or not row.host:
        return f"peer ...{member.peer_id[-6:]}"
    there = [other.label for other in rows.values() if other.host == row.host]
    if len(there) == 1:
        return row.host
    is_named = row.label and there.count(row.label) == 1
    return f"{row.host} ({row.label if is_named else f'peer ...{member.peer_id[-6:]}'})"
