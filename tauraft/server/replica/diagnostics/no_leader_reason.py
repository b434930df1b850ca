"""Explains why a replica has no leader, for error messages, the log and the status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tauraft.core import Member

if TYPE_CHECKING:
    from tauraft.server.replica.replica import Replica

SPEAK_AFTER_NS: Final = 3_000_000_000
ADVISE_AFTER_NS: Final = 30_000_000_000
MAJORITY_ADVICE: Final = (
    "; start them with their data, or run `tauraft recover` on a surviving member's host if they are gone for good"
)
LOST_TAIL_ADVICE: Final = (
    "; this member does not vote, because the end of its log is damaged or missing. If the other voters are no majority, "
    "stop all members and run `tauraft recover` on the one with the most of the log"
)


def unavailable_reason(replica: Replica) -> str:
    """Return a short explanation of why the replica cannot serve requests.

    While there is a leader, only a closed gate is a reason. The same holds for the first 3 s without a leader, because a
    normal election can take that long.
    """
    since = replica.leaderless_since_ns
    if replica.raft.leader is not None or replica.clock_ns() - since < SPEAK_AFTER_NS:
        return replica.gate.reason
    if replica.suspension is not None:
        return replica.suspension.reason
    membership = replica.raft.membership
    if replica.is_removed:
        return "waiting: this node is no longer a member; it was removed from the cluster and has not been readmitted"
    running = sorted(membership.voters.difference(_voters_away(replica)))
    if len(running) <= len(membership.voters) // 2 and replica.clock_ns() - since >= ADVISE_AFTER_NS:
        return voters_running(replica) + MAJORITY_ADVICE
    if replica.trust.is_tail_suspect:
        return voters_running(replica) + LOST_TAIL_ADVICE
    return voters_running(replica) + _possible_blockers(replica, running)


def voters_running(replica: Replica) -> str:
    """Return a status message for a replica without a leader: how many voters it can reach, and which it cannot."""
    count, away = len(replica.raft.membership.voters), _voters_away(replica)
    if not away:
        return "waiting: all members are running, but no leader has been elected yet"
    names = ", ".join(name_of(replica, member) for member in away)
    return f"waiting: {count - len(away)} of {count} members running ({names} not reachable)"


def _voters_away(replica: Replica) -> list[Member]:
    voters = sorted(replica.raft.membership.voters)
    return [member for member in voters if member != replica.me and not replica.is_connected(member.peer_id)]


def _possible_blockers(replica: Replica, running: list[Member]) -> str:
    """Return a hint for an error message that names the voters that lack a plugin, or "" if there are none.

    Such a voter can block an election. It never leads. If it has the longest log, it also votes for no other member,
    because it may hold committed entries that the others lack (SAFETY 27).
    """
    rows = replica.machine.system.replicas
    lacking = [member for member in running if member.peer_id in rows and not replica.upkeep.runs_all(member)]
    if not lacking or len(running) <= len(replica.raft.membership.voters) // 2:
        return ""
    names = ", ".join(name_of(replica, member) for member in lacking)
    return f"; a voter that lacks a plugin can block the election, so install the missing package on {names}"


def name_of(replica: Replica, member: Member) -> str:
    """Return a readable name for a member, which starts with its host name.

    The member's label is added if it is unique on that host. If the member shares its host and has no unique label, the
    last characters of its peer id are added instead.
    """
    rows = replica.machine.system.replicas
    row = rows.get(member.peer_id)
    if row is None or not row.host:
        return f"peer ...{member.peer_id[-6:]}"
    there = [other.label for other in rows.values() if other.host == row.host]
    if row.label and there.count(row.label) == 1:
        return f"{row.host} ({row.label})"
    return row.host if len(there) == 1 else f"{row.host} (peer ...{member.peer_id[-6:]})"
