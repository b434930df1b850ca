"""Explains why a replica has no leader, for error messages, the log and the status."""

from __future__ import annotations

from typing import Final

from tauraft.core import Member
from tauraft.server.replica.roster import Roster

SPEAK_AFTER_NS: Final = 3_000_000_000
ADVISE_AFTER_NS: Final = 30_000_000_000
MAJORITY_ADVICE: Final = (
    "; start them with their data, or run `tauraft recover` on a surviving member's host if they are gone for good"
)
LOST_TAIL_ADVICE: Final = (
    "; this member does not vote, because the end of its log is damaged or missing. If the other voters are no majority, "
    "stop all members and run `tauraft recover` on the one with the most of the log"
)


def is_election_overdue(roster: Roster) -> bool:
    """Return whether the replica has had no leader for longer than a normal election can take."""
    return roster.raft.leader is None and _leaderless_ns(roster) >= SPEAK_AFTER_NS


def _leaderless_ns(roster: Roster) -> int:
    return roster.clock.monotonic_ns() - roster.leaderless_since_ns


def why_no_leader(roster: Roster, *, is_tail_suspect: bool) -> str:
    """Return a short explanation of why the replica has no leader."""
    membership = roster.raft.membership
    if roster.is_removed:
        return "waiting: this node is no longer a member; it was removed from the cluster and has not been readmitted"
    running = sorted(membership.voters.difference(_voters_away(roster)))
    if len(running) <= len(membership.voters) // 2 and _leaderless_ns(roster) >= ADVISE_AFTER_NS:
        return voters_running(roster) + MAJORITY_ADVICE
    if is_tail_suspect:
        return voters_running(roster) + LOST_TAIL_ADVICE
    return voters_running(roster) + _possible_blockers(roster, running)


def voters_running(roster: Roster) -> str:
    """Return a status message for a replica without a leader: how many voters it can reach, and which it cannot."""
    count, away = len(roster.raft.membership.voters), _voters_away(roster)
    if not away:
        return "waiting: all members are running, but no leader has been elected yet"
    names = ", ".join(roster.name_of(member) for member in away)
    return f"waiting: {count - len(away)} of {count} members running ({names} not reachable)"


def _voters_away(roster: Roster) -> list[Member]:
    voters = sorted(roster.raft.membership.voters)
    return [member for member in voters if member != roster.me and not roster.is_connected(member.peer_id)]


def _possible_blockers(roster: Roster, running: list[Member]) -> str:
    """Return a hint for an error message that names the voters that lack a plugin, or "" if there are none.

    Such a voter can block an election. It never leads. If it has the longest log, it also votes for no other member,
    because it may hold committed entries that the others lack (SAFETY 27).
    """
    rows = roster.machine.system.replicas
    lacking = [member for member in running if member.peer_id in rows and not roster.runs_all(member)]
    if not lacking or len(running) <= len(roster.raft.membership.voters) // 2:
        return ""
    names = ", ".join(roster.name_of(member) for member in lacking)
    return f"; a voter that lacks a plugin can block the election, so install the missing package on {names}"
