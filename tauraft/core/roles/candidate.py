"""The candidate and pre-candidate roles, which collect votes (Raft thesis 3.4, 4.3; pre-vote 9.6).

A pre-candidate asks whether it *would* get votes in the next term, without increasing any term. A member that was
partitioned therefore does not depose the leader when it returns.

A candidate's own vote counts only once ``Raft.persisted`` reports that the vote is on disk. In a joint configuration,
the candidate asks both the old and the new voters.

A member that has just started begins a pre-vote at once. The cluster may have a live leader that this member, and
others that started with it, have not heard from yet. To avoid deposing that leader, the pre-vote needs *every* voter's
vote during the first ``unanimous_ticks``. A live leader never grants its vote, and its heartbeat arrives within that
time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.core.messages import (
    Append,
    Heartbeat,
    InstallSnapshot,
    Member,
    Message,
    Role,
    VoteReply,
)
from tauraft.core.quorum import VoteResult, joint_vote_result

if TYPE_CHECKING:
    from tauraft.core.raft import Raft


class Candidate:
    __slots__ = ("_raft", "_unanimous_ticks", "is_pre_vote", "own_vote_ready", "role", "votes")

    def __init__(self, raft: Raft, is_pre_vote: bool, unanimous_ticks: int = 0) -> None:
        self._raft = raft
        self.is_pre_vote = is_pre_vote
        self.role = Role.PRE_CANDIDATE if is_pre_vote else Role.CANDIDATE
        self.votes: dict[Member, bool] = {}
        self._unanimous_ticks = unanimous_ticks
        self.own_vote_ready = 0  # the Ready that writes the candidate's own vote to disk, or 0 if there is none yet

    def tick(self, ticks: int) -> None:
        if self._unanimous_ticks > 0:
            self._unanimous_ticks -= ticks
            self._conclude()
        else:
            self._raft.tick_election(ticks)

    def step(self, message: Message) -> None:
        match message:
            case Append() | Heartbeat() | InstallSnapshot():
                # Another member was elected in this term.
                self._raft.become_follower(message.term, message.sender)
                self._raft.step(message, self._raft.reply_payload)
            case VoteReply() if message.is_pre_vote == self.is_pre_vote:
                self.count(message.sender, message.granted)
            case _:
                pass

    def count(self, member: Member, granted: bool) -> None:
        # A rejection may answer an earlier request, sent while the member still had a leader. It never overrides a
        # granted vote.
        if granted or member not in self.votes:
            self.votes[member] = granted
        self._conclude()

    def _conclude(self) -> None:
        raft = self._raft
        result = joint_vote_result(raft.membership, self.votes)
        if result is VoteResult.WON and self._unanimous_ticks > 0 and not self._has_all_votes():
            return
        if result is VoteResult.WON and raft.log.has_unapplied_config():
            # A rejection revealed a committed membership change. Apply it first, because it may change whose votes
            # count (SAFETY 25).
            raft.become_follower(raft.term, None)
        elif result is VoteResult.WON:
            if self.is_pre_vote:
                raft.campaign_for_real(is_transfer=False)
            else:
                raft.become_leader()
        elif result is VoteResult.LOST:
            raft.become_follower(raft.term, None)

    def _has_all_votes(self) -> bool:
        membership = self._raft.membership
        return all(self.votes.get(member) for member in membership.voters | membership.outgoing)
