"""The follower role, which appends the leader's entries and campaigns if the leader is silent (Raft thesis 3.3-3.5).

A reply that acknowledges entries or a snapshot is sent only after they are on disk. A heartbeat reply confirms only the
term, so it is sent at once if the term is on disk. A learner is a follower that never campaigns (see
``Raft.is_promotable``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.core.log import AcknowledgedEntriesLost
from tauraft.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    ReadIndexReply,
    Role,
    TimeoutNow,
)

if TYPE_CHECKING:
    from tauraft.core.raft import Raft


class Follower:
    __slots__ = ("_raft",)
    role = Role.FOLLOWER

    def __init__(self, raft: Raft) -> None:
        self._raft = raft

    def tick(self, ticks: int) -> None:
        self._raft.tick_election(ticks)

    def step(self, message: Message) -> None:
        raft = self._raft
        match message:
            case Append():
                raft.heard_from_leader(message.sender)
                if not raft.doubts_leader():
                    self._append(message)
            case Heartbeat():
                raft.heard_from_leader(message.sender)
                self._heartbeat(message)
            case InstallSnapshot():
                raft.heard_from_leader(message.sender)
                self._install(message)
            case TimeoutNow():
                raft.start_campaign(is_transfer=True)
            case ReadIndexReply():
                raft.take_forwarded_answer(message.context, message.index)
            case _:
                pass  # a late reply to a request from an earlier role

    def _heartbeat(self, message: Heartbeat) -> None:
        raft, read_context = self._raft, message.read_context
        if message.commit > raft.log.last_index and raft.may_vote:
            # A heartbeat's commit index never exceeds what this member acknowledged in this term, so this member has
            # lost entries. If ``may_vote`` is False, this is no error: the member already knows that it lost the end of
            # its log, and the leader resends those entries (SAFETY 23).
            raise AcknowledgedEntriesLost(message.commit, raft.log.last_index)
        if message.commit > raft.log.commit and not raft.may_hold_replaced_entries(message.term):
            raft.log.commit_to(message.commit)
        if raft.doubts_leader():
            raft.read_index(0)
            # Replies would keep a leader in office that can commit nothing. But the leader must learn of lost entries,
            # because it may distrust this member until then, and ignore the request above.
            if message.commit <= raft.log.commit:
                return
            read_context = 0
        # The leader counts this reply towards a quorum, so the term must survive a crash of this member.
        send = raft.send_now if raft.is_term_saved else raft.send_after_persist
        send(HeartbeatReply(raft.me, message.sender, raft.term, raft.cluster_id, read_context, raft.reply_payload))

    def _append(self, message: Append) -> None:
        raft = self._raft
        log = raft.log
        if message.prev_index < log.commit:
            # This is a delayed message about committed entries. Reply with the commit index.
            self._reply(message, True, log.commit)
            return
        last_new = log.append_after(message.prev_index, message.prev_term, message.entries)
        if last_new is None:
            hint_index, hint_term = log.last_match_below(min(message.prev_index, log.last_index), message.prev_term)
            self._reply(message, False, message.prev_index, hint_index, hint_term)
            return
        # Do not commit beyond last_new, because later entries may not be in the leader's log.
        log.commit_to(min(message.commit, last_new))
        self._reply(message, True, last_new)

    def _reply(self, message: Append, ok: bool, match: int, hint_index: int = 0, hint_term: int = 0) -> None:
        raft = self._raft
        raft.send_after_persist(
            AppendReply(
                raft.me,
                message.sender,
                raft.term,
                raft.cluster_id,
                ok,
                match,
                hint_index,
                hint_term,
                message.sequence,
            )
        )

    def _install(self, message: InstallSnapshot) -> None:
        raft = self._raft
        log = raft.log
        meta = message.meta
        if meta.index > log.commit:
            if log.matches(meta.index, meta.term):
                # The log has these entries already, and now learns that they are committed.
                log.commit_to(meta.index)
            else:
                raft.restore(meta)
        raft.send_after_persist(AppendReply(raft.me, message.sender, raft.term, raft.cluster_id, True, log.commit))
