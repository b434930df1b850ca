"""A candidate, or a pre-candidate: asks the voters of both configurations (thesis 3.4, 4.3; pre-vote 9.6).

A pre-candidate asks whether it *would* get votes in the next term, without raising any term: so a member that was cut
off does not depose the leader when it comes back. A candidate's vote for itself counts once it is on disk:
``Raft.persisted`` reports that.

A member that has just started asks at once. It may not have heard from the leader yet, and neither may others that started with it. So for
``unanimous_ticks`` it needs the vote of every member: a leader does not give its vote, and is heard within that time.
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
        self.own_vote_ready = 0  # the Ready that writes the vote for itself to disk; 0: none made yet

    def tick(self, ticks: int) -> None:
        if self._unanimous_ticks > 0:
            self._unanimous_ticks -= ticks
            self._conclude()
        else:
            self._raft.tick_election(ticks)

    def step(self, message: Message) -> None:
        match message:
            case Append() | Heartbeat() | InstallSnapshot():
                # Somebody else was elected in this term.
                self._raft.become_follower(message.term, message.sender)
                self._raft.step(message, self._raft.reply_payload)
            case VoteReply() if message.is_pre_vote == self.is_pre_vote:
                self.count(message.sender, message.granted)
            case _:
                pass

    def count(self, member: Member, granted: bool) -> None:
        # A refusal may answer an earlier question, asked when the member still had a leader. A vote is never taken back.
        if granted or member not in self.votes:
            self.votes[member] = granted
        self._conclude()

    def _conclude(self) -> None:
        raft = self._raft
        result = joint_vote_result(raft.membership, self.votes)
        if result is VoteResult.WON and self._unanimous_ticks > 0 and not self._has_all_votes():
            return
        if result is VoteResult.WON and raft.log.has_unapplied_config():
            # A refusal told of a committed membership change: apply it first, other votes may count then (SAFETY 25).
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
