"""Finds members whose disk was replaced by an older copy or by a clone, and logs that may have lost their end.

- ``Watch`` is a leader's, for one term: does each member still have the disk and the process that it had (SAFETY 14)?
- ``LeaderClones`` is a follower's: do two processes with copies of one disk both speak as its leader?
- ``DiskTrust`` is every replica's: which members have a new disk, whether its own log may have lost its end (SAFETY 23), and warnings for
  people.

What ``Watch`` finds takes a member out of service for good. So it may only follow from an order of events that no late, repeated or
overtaken message can imitate, and no restart. One order is certain: a member that answers a round was alive after that round began.

- *A restored backup*: when a round began, the member had acknowledged an entry, but in its answer to the round its log ends before that
  entry. (If the member itself reports that it may have lost the end of its log, its progress is determined anew instead.)
- *Two copies of one disk*: the leader heard one process, then another one answered a round that began later, then the first one answered a
  round that began later still. Processes that share one disk follow one another, but these two ran at the same time.

Pure: the replica passes in what it hears, and acts on what is found.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from tauraft.core import Heartbeat, Index, Member, Membership, Message, Term, VoteRequest
from tauraft.limits import SECOND_NS
from tauraft.logs import get_logger
from tauraft.records import dataclass
from tauraft.replica.heartbeats import REMEMBERED_ROUNDS, MemberSays

# Only the folder of the namespace, not the whole data directory: that has the peer's identity, by which the new member
# replaces the old one.
MOVE_AWAY: Final = "Move the namespace's folder in its data directory away; it then joins as a new member that takes the place of this one"
FORGET_COPY_NS: Final = 60_000_000_000  # the warning ends so long after the last sign of two leaders
SUSPICIOUS_CHANGES: Final = 3
MAX_FORMER: Final = 64  # earlier processes of a member
_log = get_logger("tauraft.node")


class Finding(Enum):
    SOUND = auto()
    LOST_TAIL = auto()  # it reports that itself, and its progress is determined anew
    RESTORED = auto()
    CLONED = auto()


@dataclass(frozen=True, slots=True)
class _Process:
    boot: int
    heard_in: int  # the leader's current round when this process was first heard


class Watch:
    """A leader's: compares each member's answers with its earlier ones. The module's docstring says what proves a
    finding.
    """

    def __init__(self) -> None:
        self._round = 0
        self._acknowledged: dict[int, Mapping[Member, Index]] = {0: {}}
        self._answered: dict[Member, int] = {}
        self._present: dict[Member, _Process] = {}
        self._former: dict[Member, list[int]] = {}

    def start_round(self, number: int, acknowledged: Mapping[Member, Index]) -> None:
        """``acknowledged``: the last entry that each member had acknowledged before this round's heartbeats were sent."""
        self._round = number
        self._acknowledged[number] = acknowledged
        self._acknowledged.pop(number - REMEMBERED_ROUNDS, None)

    def heard(self, member: Member, says: MemberSays) -> Finding:
        """Take an answer of this term, however late."""
        self._answered[member] = max(says.round, self._answered.get(member, 0))
        if self._has_come_back(member, says):
            return Finding.CLONED
        then, now = self._acknowledged.get(says.round), self._acknowledged[self._round]
        if then is None:
            return Finding.SOUND  # it is not known any more what was acknowledged before that round
        # If its progress was determined anew after that round began, what it had acknowledged before does not count.
        if says.last_index >= min(then.get(member, 0), now.get(member, 0)):
            return Finding.SOUND
        return Finding.LOST_TAIL if says.is_tail_suspect else Finding.RESTORED

    def last_answered(self, member: Member) -> int:
        """The latest round that the member has answered: it was alive after that began."""
        return self._answered.get(member, 0)

    def _has_come_back(self, member: Member, says: MemberSays) -> bool:
        """Does a process answer that another one had already replaced?"""
        present = self._present.setdefault(member, _Process(says.boot, self._round))
        if says.boot == present.boot or says.round <= present.heard_in:
            return False  # the present process may have started only after this answer
        former = self._former.setdefault(member, [])
        has_come_back = says.boot in former
        former.append(present.boot)
        del former[:-MAX_FORMER]
        self._present[member] = _Process(says.boot, self._round)
        return has_come_back


class LeaderClones:
    """A follower's: do two processes speak as its leader, one of them on a copy of its disk?

    A leader asks for no votes, and a process that has restarted does not lead in its old term. So one process does either; two processes do
    both by turns. That proves nothing, since a heartbeat may be overtaken by a later message: it only leads to a warning.
    """

    def __init__(self) -> None:
        self._term = 0
        self._has_asked = False
        self._turns = 0

    def asked_for_a_vote(self) -> None:
        self._has_asked = True

    def leads(self, term: int) -> bool:
        """A heartbeat of the leader came. True if the two have alternated too often."""
        if term != self._term:
            self._term, self._has_asked, self._turns = term, False, 0
        has_turned, self._has_asked = self._has_asked, False
        self._turns += has_turned
        return has_turned and self._turns >= SUSPICIOUS_CHANGES


_WHY_EXCLUDED: Final = {
    Finding.RESTORED: "its log holds less than it had acknowledged, as a disk restored from a backup does",
    Finding.CLONED: "two processes run on copies of its disk",
}


class DiskTrust:
    """See the module's docstring. ``warnings``: by the peer id that they are about."""

    def __init__(self, me: Member, membership: Membership, *, is_tail_suspect: bool) -> None:
        self.warnings: dict[str, str] = {}
        self.is_tail_suspect = is_tail_suspect
        self._me = me
        self._incarnations: dict[str, int] = {}
        self._told_ns: dict[str, int] = {}
        self._leader_clones = LeaderClones()
        self._copied, self._copy_seen_ns = "", 0  # the leader whose disk seems to be copied; when that was last seen
        self._leader_had: tuple[Term, Index] = (0, 0)  # the end of the leader's log, as last heard
        self.membership_applied(membership)

    def membership_applied(self, membership: Membership) -> None:
        self._incarnations = {member.peer_id: member.incarnation for member in membership.all_members()}

    # Members whose disk was replaced.

    def is_another_disk(self, member: Member) -> bool:
        """Is ``member`` another incarnation than the one in the membership?"""
        return self._incarnations.get(member.peer_id, 0) not in (0, member.incarnation)

    def mismatch_to_tell(self, sender: Member, now_ns: int) -> int | None:
        """Which incarnation to name to a peer that sent to, or as, an unknown one (SAFETY 14); None if it was told
        within the last second.
        """
        if now_ns - self._told_ns.get(sender.peer_id, -SECOND_NS) < SECOND_NS:
            return None
        self._told_ns[sender.peer_id] = now_ns
        return self._incarnations.get(sender.peer_id, 0)

    def hear_mismatch(self, peer_id: str, theirs: int, known: int) -> None:
        """``theirs``: the incarnation that the peer runs as. ``known``: the incarnation that it takes this replica for."""
        if self._incarnations.get(peer_id, 0) not in (0, theirs):
            self.warnings[peer_id] = (
                f"{peer_id} runs with another disk than the one that is a member; its old one is replaced when it asks to join"
            )
        elif known not in (0, self._me.incarnation):
            self.warnings[peer_id] = f"{peer_id} knows another disk of this node as the member: this one was replaced"

    def exclude(self, member: Member, finding: Finding) -> str:
        """Warn people that a member is taken out of service. Returns the text that the member is to be told."""
        text = f"{member.peer_id} was taken out of service: {_WHY_EXCLUDED[finding]}. {MOVE_AWAY}"
        self._warn(member.peer_id, text)
        return text

    def _warn(self, peer_id: str, text: str) -> None:
        if self.warnings.get(peer_id) != text:
            _log.error("%s", text)
        self.warnings[peer_id] = text

    # A copy of the leader's disk. (A leader checks its members' disks; its own is checked by its followers.)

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
                f"two processes speak for {peer_id}, the leader: one of them runs on a copy of its data directory. End that one at once and "
                "delete the copy: while both run, acknowledged writes can be lost",
            )
            self._copied, self._copy_seen_ns = peer_id, now_ns

    # This replica's own log, if its end may be lost.

    def leader_has(self, term: Term, last_index: Index) -> None:
        """The leader's log ends there. A heartbeat that comes late does not lower this."""
        self._leader_had = max(self._leader_had, (term, last_index))

    def last_of_leader(self, term: Term) -> Index:
        """Where the log of the leader of ``term`` ended when it was last heard; 0 if it was not."""
        led_term, last_index = self._leader_had
        return last_index if led_term == term else 0

    def is_tail_back(self, term: Term, commit: Index) -> bool:
        """Does this log have all that the leader had? Then it also has the entries that it had acknowledged and perhaps
        lost.
        """
        led_term, last_index = self._leader_had
        return led_term == term and commit >= last_index
