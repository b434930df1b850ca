"""Detects members that run on a restored or cloned disk, and tracks whether the local log may have lost entries.

- ``Watch`` runs on the leader for one term. It checks that each member still has the same disk and a single process
  (SAFETY 14).
- ``LeaderClones`` runs on a follower. It notices when two processes with copies of one disk both act as its leader.
- ``DiskTrust`` runs on every replica. It tracks which members have a new disk, whether the local log may have lost its
  last entries (SAFETY 23), and the warnings for operators.

When ``Watch`` detects a restored or cloned disk, the member is taken out of service permanently. False alarms are
therefore not acceptable: a restart, or delayed, duplicated or reordered messages, must never trigger a detection.
``Watch`` relies on one certain fact: a member that answers a heartbeat round was alive after that round began. It
detects two cases:

- *Restored backup*: a member acknowledged an entry before a round began, but its reply to that round shows that its log
  lacks the entry. (If the member itself reports that it may have lost the end of its log, the leader only resets the
  member's replication progress.)
- *Cloned disk*: process A answers a round for a member, process B answers a later round for the same member, and then A
  answers a still later round. A and B therefore ran at the same time. That is impossible with a single data directory,
  which only one process can use at a time.

This module does no I/O apart from logging. The replica passes in what it receives, and acts on the findings.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from tauraft.core import Heartbeat, Index, Member, Membership, Message, Term, VoteRequest
from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.server.replica.heartbeats import REMEMBERED_ROUNDS, MemberSays
from tauraft.util.logs import get_logger
from tauraft.util.recent_map import RecentMap

# The advice is to move only the namespace's folder. The rest of the data directory holds the peer id, which the new
# member needs in order to replace the old member.
MOVE_AWAY: Final = (
    "Move the namespace's folder out of the node's data directory and restart the node; it then joins as a new "
    "member that replaces the old one"
)
FORGET_COPY_NS: Final = 60_000_000_000  # the warning expires this long after the last sign of a cloned leader
SUSPICIOUS_CHANGES: Final = 3
MAX_FORMER: Final = 64  # how many earlier processes are remembered per member
_log = get_logger("tauraft.node")


class Finding(Enum):
    SOUND = auto()
    LOST_TAIL = auto()  # the member reported the loss itself, so its progress is reset
    RESTORED = auto()
    CLONED = auto()


@dataclass(frozen=True, slots=True)
class _Process:
    boot: int
    heard_in: int  # the leader's current round when this process was first heard


class Watch:
    """Compares each member's heartbeat replies with its earlier ones, to detect a restored or cloned disk.

    The leader creates one for each term. The module docstring explains what counts as proof.
    """

    def __init__(self) -> None:
        self._round = 0
        self._acknowledged: dict[int, Mapping[Member, Index]] = {0: {}}
        self._answered: dict[Member, int] = RecentMap()
        self._present: dict[Member, _Process] = RecentMap()
        self._former: dict[Member, list[int]] = RecentMap()

    def start_round(self, number: int, acknowledged: Mapping[Member, Index]) -> None:
        """Record the start of a heartbeat round.

        ``acknowledged`` is the last index that each member had acknowledged before this round's heartbeats were sent.
        """
        self._round = number
        self._acknowledged[number] = acknowledged
        self._acknowledged.pop(number - REMEMBERED_ROUNDS, None)

    def heard(self, member: Member, says: MemberSays) -> Finding:
        """Check a heartbeat reply from the current term, and return what it shows about the member's disk.

        The reply may be arbitrarily delayed.
        """
        self.answered(member, says.round)
        if self._has_come_back(member, says):
            return Finding.CLONED
        then, now = self._acknowledged.get(says.round), self._acknowledged[self._round]
        if then is None:
            return Finding.SOUND  # the round is too old; its acknowledgements have been forgotten
        # If the member's progress was reset after that round began, its earlier acknowledgements do not count.
        if says.last_index >= min(then.get(member, 0), now.get(member, 0)):
            return Finding.SOUND
        return Finding.LOST_TAIL if says.is_tail_suspect else Finding.RESTORED

    def answered(self, member: Member, number: int) -> None:
        self._answered[member] = max(number, self._answered.get(member, 0))

    def last_answered(self, member: Member) -> int:
        """Return the number of the latest heartbeat round that ``member`` has answered, or 0 if there is none."""
        return self._answered.get(member, 0)

    def _has_come_back(self, member: Member, says: MemberSays) -> bool:
        """Return whether a reply comes from an earlier process of ``member``, after a newer process has answered.

        Such a reply proves that two processes are running on copies of the member's disk.
        """
        present = self._present.setdefault(member, _Process(says.boot, self._round))
        if says.boot == present.boot or says.round <= present.heard_in:
            return False  # the reply may predate the start of the current process
        former = self._former.setdefault(member, [])
        has_come_back = says.boot in former
        former.append(present.boot)
        del former[:-MAX_FORMER]
        self._present[member] = _Process(says.boot, self._round)
        return has_come_back


class LeaderClones:
    """Detects, on a follower, that two processes act as its leader because the leader's disk was cloned.

    A leader sends heartbeats, and requests no votes while it leads. Once it has stepped down or restarted, it may
    request votes, but it never sends heartbeats for its old term again. So if vote requests from the leader keep
    alternating with heartbeats of one term, they probably come from two processes. Reordered messages could have the
    same effect, so this only causes a warning.
    """

    def __init__(self) -> None:
        self._term = 0
        self._has_asked = False
        self._turns = 0

    def asked_for_a_vote(self) -> None:
        self._has_asked = True

    def leads(self, term: int) -> bool:
        """Record a heartbeat from the leader, and return whether the leader appears to be cloned.

        A member does not request votes while it leads. If heartbeats and vote requests both keep arriving under the
        leader's identity, two processes probably share that identity. The result is True once the two kinds of message
        have alternated ``SUSPICIOUS_CHANGES`` times in this term.
        """
        if term != self._term:
            self._term, self._has_asked, self._turns = term, False, 0
        has_turned, self._has_asked = self._has_asked, False
        self._turns += has_turned
        return has_turned and self._turns >= SUSPICIOUS_CHANGES


_WHY_EXCLUDED: Final = {
    Finding.RESTORED: "its log lacks entries that it had acknowledged, as after a disk is restored from a backup",
    Finding.CLONED: "two processes run on copies of its disk",
}


class DiskTrust:
    """Tracks replaced or cloned disks of members, and whether this replica's log may have lost its last entries.

    ``warnings`` maps a peer id to the warning about that peer, for the cluster's status.
    """

    def __init__(self, me: Member, membership: Membership, *, is_tail_suspect: bool) -> None:
        self.warnings: dict[str, str] = {}
        self.is_tail_suspect = is_tail_suspect
        self._me = me
        self._incarnations: dict[str, int] = {}
        self._told_ns: dict[str, int] = RecentMap()
        self._leader_clones = LeaderClones()
        self._copied, self._copy_seen_ns = "", 0  # the leader that seems to be cloned, and when that was last seen
        self._leader_had: tuple[Term, Index] = (0, 0)  # the term and last log index that the leader last reported
        self.membership_applied(membership)

    def membership_applied(self, membership: Membership) -> None:
        self._incarnations = {member.peer_id: member.incarnation for member in membership.all_members()}

    # Members whose disk was replaced.

    def is_another_disk(self, member: Member) -> bool:
        """Return whether ``member`` has a new disk, which shows as a known peer id with a different incarnation."""
        return self._incarnations.get(member.peer_id, 0) not in (0, member.incarnation)

    def mismatch_to_tell(self, sender: Member, now_ns: int) -> int | None:
        """Return the incarnation that this cluster expects of ``sender``, or None if it is too soon to tell it again.

        An *incarnation* is a number that identifies a member's disk. Call this when a message carries a different
        incarnation than the membership lists, and send the result to the sender (SAFETY 14). The result is 0 if the
        sender is not a member. Each peer is told at most once per second.
        """
        if now_ns - self._told_ns.get(sender.peer_id, -SECOND_NS) < SECOND_NS:
            return None
        self._told_ns[sender.peer_id] = now_ns
        return self._incarnations.get(sender.peer_id, 0)

    def hear_mismatch(self, peer_id: str, theirs: int, known: int) -> None:
        """Record a warning if the peer or this replica runs on a different disk than the other one expects.

        A disk is identified by a number, its *incarnation*. The peer has sent two of them:

        - ``theirs`` is the incarnation of the peer's disk.
        - ``known`` is the incarnation that the peer expects this replica's disk to have.
        """
        if self._incarnations.get(peer_id, 0) not in (0, theirs):
            self.warnings[peer_id] = (
                f"{peer_id} is running with another disk than the one registered as a member; the old member is "
                "replaced when the node asks to join"
            )
        elif known not in (0, self._me.incarnation):
            self.warnings[peer_id] = f"{peer_id} reports that this node's member was replaced by one with another disk"

    def exclude(self, member: Member, finding: Finding) -> str:
        """Log and record that ``member`` is being taken out of service.

        Return the explanation to send to the member.
        """
        text = f"{member.peer_id} was taken out of service: {_WHY_EXCLUDED[finding]}. {MOVE_AWAY}"
        self._warn(member.peer_id, text)
        return text

    def _warn(self, peer_id: str, text: str) -> None:
        if self.warnings.get(peer_id) != text:
            _log.error("%s", text)
        self.warnings[peer_id] = text

    # Detecting a clone of the leader's disk. The leader checks the other members' disks, so its followers must check
    # the leader's.

    def heard(self, message: Message, leader: Member | None, now_ns: int) -> None:
        if self._copied and now_ns - self._copy_seen_ns > FORGET_COPY_NS:
            self.warnings.pop(self._copied, None)
            self._copied = ""
        if message.sender != leader:
            return
        if isinstance(message, VoteRequest):
            self._leader_clones.asked_for_a_vote()
        elif isinstance(message, Heartbeat) and self._leader_clones.leads(message.term):
            peer_id = leader.peer_id
            self._warn(
                peer_id,
                f"two processes are acting as the leader {peer_id}; one of them runs on a copy of its data directory. "
                "Stop that process at once and delete the copy: while both run, acknowledged writes can be lost",
            )
            self._copied, self._copy_seen_ns = peer_id, now_ns

    # Recovering after this replica's own log may have lost its last entries.

    def leader_has(self, term: Term, last_index: Index) -> None:
        """Record the last index of the leader's log, from a heartbeat.

        A delayed heartbeat never lowers the recorded value.
        """
        self._leader_had = max(self._leader_had, (term, last_index))

    def last_of_leader(self, term: Term) -> Index:
        """Return the last log index that the leader of ``term`` has reported, or 0 if it has reported none."""
        led_term, last_index = self._leader_had
        return last_index if led_term == term else 0

    def is_tail_back(self, term: Term, commit: Index) -> bool:
        """Return whether this replica has regained any log entries that it acknowledged and then lost.

        The leader of ``term`` reports where its own log ends. Once this replica's commit index (``commit``) reaches
        that point, nothing can be missing.
        """
        led_term, last_index = self._leader_had
        return led_term == term and commit >= last_index
