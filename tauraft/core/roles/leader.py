"""The leader role, which replicates the log, advances the commit index, confirms reads and transfers leadership.

Proposals and acknowledgements do not send entries themselves. They only record what each member needs next. When a
``Ready`` is built, ``flush`` sends those entries in as few Appends as flow control allows. All proposals since the
previous ``Ready`` therefore become one Append per member.

The driver can let the leader delay some messages (``Raft.withhold_from_all_but``). Small entries and read confirmations
then go at once only to the members whose replies made up the latest majority. The slower members are *spare*: they get
these messages from ``send_withheld`` or with the next heartbeat. Raft tolerates such delays.

This module enforces these rules of the Raft thesis:

- Only entries of the leader's own term are committed by counting replicas (3.6.2).
- The leader counts towards a majority only once its own disk has the entry (10.2.1).
- Reads wait for the first commit of the leader's term (6.4).
- A membership change is proposed only after the previous one is applied (4.1, 4.3).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from tauraft.core.log import Compacted
from tauraft.core.membership import MembershipChange, encode_change
from tauraft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Index,
    InstallSnapshot,
    Member,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    Role,
    Term,
    TimeoutNow,
)
from tauraft.core.progress import Progress, ProgressState
from tauraft.core.quorum import VoteResult, joint_committed_index, joint_vote_result
from tauraft.core.reads import AskedRead, PendingReads

if TYPE_CHECKING:
    from tauraft.core.raft import Raft

MAX_WITHHELD_BYTES = 2 << 10  # a larger proposal is sent to every member at once
_REPLICATE = ProgressState.REPLICATE  # looking up an enum member costs as much as a call


class Leader:
    __slots__ = (
        "_heartbeat_elapsed",
        "_is_round_withheld",
        "_match",
        "_raft",
        "_sequence",
        "_transfer_elapsed",
        "_uncommitted",
        "_uncommitted_bytes",
        "first_own_index",
        "heartbeat_payload",
        "is_leaving",
        "must_flush",
        "pending_config_index",
        "progress",
        "reads",
        "transferee",
    )
    role = Role.LEADER

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.progress: dict[Member, Progress] = {}  # the other members, sorted, which fixes the order of messages
        self._match: dict[Member, Index] = {}
        self._sequence = 0  # the sequence number of the newest Append to any member
        self.reads = PendingReads(raft.me)
        self._is_round_withheld = False  # the newest read round is unconfirmed and was not sent to every member
        self.transferee: Member | None = None
        self.is_leaving = False  # this member is no longer a voter, but leads until a voter has the whole log
        self._transfer_elapsed = 0
        self._heartbeat_elapsed = 0
        self.heartbeat_payload = b""
        self._uncommitted: deque[tuple[Index, int]] = deque()
        self._uncommitted_bytes = 0
        self.must_flush = False
        # Any entry of an earlier term may be a membership change, so all must be applied before another change is
        # proposed.
        self.pending_config_index: Index = raft.log.last_index
        self.adopt_membership()
        self.first_own_index: Index = raft.log.last_index + 1
        self._append(EntryKind.NOOP, (b"",))

    # Methods that ``Raft`` calls on behalf of the driver.

    def propose(self, kind: EntryKind, data: Sequence[bytes]) -> Index | None:
        """Append the entries and return the index of the first, or return None if too many bytes are uncommitted."""
        size = sum(map(len, data))
        # A proposal of any size is accepted when nothing is uncommitted. An empty proposal is always accepted.
        uncommitted = self._uncommitted_bytes
        if size and uncommitted and uncommitted + size > self._raft.config.max_uncommitted_bytes:
            return None
        if size > MAX_WITHHELD_BYTES:
            self._spare_nobody()
        return self._append(kind, data)

    def _append(self, kind: EntryKind, data: Sequence[bytes]) -> Index:
        log = self._raft.log
        first = log.last_index + 1
        term = self._raft.term
        for item in data:
            log.append((Entry(log.last_index + 1, term, kind, item),))
            if item:
                self._uncommitted.append((log.last_index, len(item)))
                self._uncommitted_bytes += len(item)
        if kind is EntryKind.CONFIG:
            self.pending_config_index = log.last_index
        self.must_flush = True
        return first

    def ask_read(self, read: AskedRead) -> None:
        self.reads.ask(read)
        self.resume_reads()

    def resume_reads(self) -> None:
        if not self.reads.is_round_in_flight and self._may_start_round():
            self._start_round()

    @property
    def has_own_commit(self) -> bool:
        """Return whether an entry of the current term is committed.

        Only then does the leader know about everything that earlier leaders committed.
        """
        return self._raft.log.commit >= self.first_own_index

    def start_transfer(self, to: Member) -> None:
        if to == self.transferee:
            return
        self.transferee = to
        self._transfer_elapsed = 0
        if self._match[to] == self._raft.log.last_index:
            self._send_timeout_now()
        else:
            self.progress[to].must_send = True
            self.must_flush = True

    def report_unreachable(self, member: Member) -> None:
        progress = self.progress.get(member)
        # Appends sent optimistically are probably lost.
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe()

    def is_at_work(self, peer_id: str) -> None:
        for member, progress in self.progress.items():
            if member.peer_id == peer_id and not progress.is_distrusted:
                progress.is_recently_active = True

    def report_snapshot(self, member: Member, ok: bool) -> None:
        progress = self.progress.get(member)
        if progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = 0
        progress.become_probe()
        # Appends resume on the member's reply to the snapshot or, if the transfer failed, on its next heartbeat reply.
        progress.is_paused = True

    def forget_progress(self, member: Member) -> None:
        progress = self.progress.get(member)
        if progress is not None:
            progress.start_over(self._raft.log.last_index)
            progress.sequence_at_match = progress.ignored_up_to = self._sequence
            self._match[member] = 0
            self.must_flush = True

    def adopt_membership(self) -> None:
        """Update the replication targets after a membership change: add the new members and drop the removed ones."""
        raft = self._raft
        kept, self.progress = self.progress, {}
        self._match = {raft.me: raft.log.stable}
        for member in sorted(raft.membership.all_members()):
            if member == raft.me:
                continue
            progress = kept.get(member)
            if progress is None:
                progress = Progress(
                    member,
                    raft.log.last_index + 1,
                    raft.config.max_inflight,
                    raft.config.max_inflight_bytes,
                )
                progress.must_send = bool(kept)
            self.progress[member] = progress
            self._match[member] = 0 if progress.is_distrusted else progress.match
        self._spare_nobody()
        self.must_flush = True
        if self.transferee is not None and self.transferee not in raft.membership.voters:
            self.transferee = None

    def membership_applied(self) -> None:
        """Recheck pending commits and reads after a membership change, because the quorum may have become smaller."""
        self._advance_commit()
        self._confirm_reads()

    def leave_joint_when_due(self) -> None:
        raft = self._raft
        if raft.membership.auto_leave and raft.membership.is_joint and raft.log.applied >= self.pending_config_index:
            self._append(EntryKind.CONFIG, (encode_change(MembershipChange(steps=())),))

    def leave_office(self) -> None:
        """Transfer leadership to a voter that has the whole log, because this leader is no longer a voter.

        This follows a membership change that removed or demoted the leader.

        If no voter has the whole log yet, do nothing, because stepping down now could block the election. The other
        voters may still use the old membership, in which they may need this member's vote. This member would refuse to
        vote for them, because their logs are shorter than its own.
        """
        self.is_leaving = True
        raft = self._raft
        for member in sorted(raft.membership.voters):
            if self._match.get(member) == raft.log.last_index:
                if self.must_flush:
                    self.flush()
                raft.send_now(TimeoutNow(raft.me, member, raft.term, raft.cluster_id))
                raft.become_follower(raft.term, None)
                return

    # Time.

    @property
    def is_quiet(self) -> bool:
        """Return whether every member has the whole log, and no read or transfer is in progress."""
        last_index = self._raft.log.last_index
        for progress in self.progress.values():
            if progress.match != last_index or progress.state is not _REPLICATE or progress.is_distrusted:
                return False
        return not (self.transferee or self.is_leaving or self.reads.has_waiting or self.reads.is_round_in_flight)

    def tick_quietly(self, ticks: int) -> bool:
        """Advance an idle leader's timers without sending heartbeats.

        Return False if it lost its quorum and stepped down.
        """
        raft = self._raft
        raft.election_elapsed += ticks
        if raft.election_elapsed >= raft.config.election_ticks:
            raft.election_elapsed = 0
            self._offer_snapshots_again()
            if raft.config.check_quorum and not self._has_active_quorum():
                raft.become_follower(raft.term, None)
                return False
        return True

    def tick(self, ticks: int) -> None:
        if not self.tick_quietly(ticks):
            return
        raft = self._raft
        if self.transferee is not None:
            self._transfer_elapsed += ticks
            if self._transfer_elapsed >= raft.config.election_ticks:
                # The transferee may be dead or slow, so accept proposals again.
                self.transferee = None
        self._heartbeat_elapsed += ticks
        if self._heartbeat_elapsed >= raft.config.heartbeat_ticks:
            self._heartbeat_elapsed = 0
            # The heartbeat wakes every member anyway, so send to all of them. The next majority then shows which
            # members are currently the fastest.
            self._spare_nobody()
            if self._may_start_round():
                self._start_round(self.heartbeat_payload)
            else:
                self.send_heartbeats(self.heartbeat_payload)

    def _has_active_quorum(self) -> bool:
        active = {member: progress.is_recently_active for member, progress in self.progress.items()}
        active[self._raft.me] = True
        for progress in self.progress.values():
            progress.is_recently_active = False
        return joint_vote_result(self._raft.membership, active) is VoteResult.WON

    # Messages.

    def step(self, message: Message) -> None:
        progress = self.progress.get(message.sender)
        if progress is None or progress.is_distrusted:
            return
        match message:
            case AppendReply():
                progress.is_recently_active = True
                if 0 < message.sequence <= progress.ignored_up_to:
                    pass  # the member has lost the end of its log since it sent this reply
                elif message.ok:
                    self._accepted(progress, message.match)
                else:
                    self._rejected(progress, message)
            case HeartbeatReply():
                progress.is_recently_active = True
                self._heartbeat_answered(progress, message.read_context)
            case ReadIndexRequest():
                self.ask_read(AskedRead(message.sender, message.context))
            case _:
                pass

    def _accepted(self, progress: Progress, match: Index) -> None:
        log = self._raft.log
        if match > log.last_index:
            return
        is_news = progress.acknowledged(match)
        if is_news:
            self._match[progress.member] = match
            progress.sequence_at_match = self._sequence
        state = progress.state
        if state is _REPLICATE:
            if not is_news:
                return
            progress.free_up_to(match)
        elif state is ProgressState.PROBE:
            if match != progress.match:
                return
            progress.become_replicate()
        elif is_news and progress.match + 1 >= log.first_index:
            # The member has caught up, by snapshot or otherwise, and this log has all the entries that it still needs.
            progress.become_replicate()
        elif progress.match >= progress.pending_snapshot:
            # The member has the snapshot, but the log has since been compacted beyond it, so it needs a newer one.
            progress.become_probe()
        self.must_flush = True
        if match > log.commit:
            self._advance_commit()
        if progress.member == self.transferee and progress.match == log.last_index:
            self._send_timeout_now()
        if self.is_leaving:
            self.leave_office()

    def _rejected(self, progress: Progress, message: AppendReply) -> None:
        if message.match <= progress.match and message.sequence > progress.sequence_at_match:
            self._distrust(progress)
            return
        hint = message.hint_index
        if message.hint_term:
            # Skip our entries whose term is later than the follower's term at the hint, because they cannot match.
            hint, _ = self._raft.log.last_match_below(min(hint, self._raft.log.last_index), message.hint_term)
        if progress.rejected(message.match, hint):
            progress.must_send = True
            self.must_flush = True

    def _distrust(self, progress: Progress) -> None:
        """Exclude a member from quorums because it rejected entries that it had acknowledged.

        This happens if its disk was restored from a backup or cloned.
        """
        progress.is_distrusted = True
        progress.is_recently_active = False
        progress.is_paused = True
        self._match[progress.member] = 0
        self.reads.forget(progress.member)
        if self.transferee == progress.member:
            self.transferee = None

    def _heartbeat_answered(self, progress: Progress, read_context: int) -> None:
        # Send one more Append even if the window is full. If all Appends in the window were lost, the member's reply
        # reveals the loss.
        progress.is_paused = False
        if progress.match < self._raft.log.last_index or progress.state is ProgressState.PROBE:
            progress.must_send = True
            self.must_flush = True
        if read_context and self.reads.acknowledged(progress.member, read_context):
            self._confirm_reads()

    # Committing.

    def own_disk_wrote(self) -> None:
        stable = self._raft.log.stable
        if stable > self._match[self._raft.me]:
            self._match[self._raft.me] = stable
            self._advance_commit()

    def _advance_commit(self) -> bool:
        """Commit the entries that a majority has stored. Return True if the commit index advanced."""
        raft = self._raft
        log = raft.log
        index = joint_committed_index(raft.membership, self._match.__getitem__)
        # Figure 8 of the Raft paper: entries of earlier terms are committed only together with one of this term.
        if index <= log.commit or index < self.first_own_index:
            return False
        was_first = log.commit < self.first_own_index
        log.commit_to(index)
        self._find_spares(self._match.__getitem__, index)
        uncommitted = self._uncommitted
        while uncommitted and uncommitted[0][0] <= index:
            self._uncommitted_bytes -= uncommitted.popleft()[1]
        self.must_flush = True
        if was_first and self._may_start_round():
            self._start_round()
        return True

    # Reading.

    def _may_start_round(self) -> bool:
        return self.reads.has_waiting and self.has_own_commit and self._raft.may_serve_reads()

    def _start_round(self, payload: bytes = b"") -> None:
        self.reads.start_round(self._raft.me, self._raft.log.commit)
        self.send_heartbeats(payload)
        self._confirm_reads()

    def _confirm_reads(self) -> None:
        raft = self._raft
        while True:
            number = joint_committed_index(raft.membership, self.reads.acknowledged_by)
            confirmed = self.reads.confirmed(number)
            if confirmed and number == self.reads.number:
                self._is_round_withheld = False
                self._find_spares(self.reads.acknowledged_by, number)
            for read, index in confirmed:
                if read.asker is None:
                    raft.answer_read(read.context, index)
                else:
                    raft.send_now(ReadIndexReply(raft.me, read.asker, raft.term, raft.cluster_id, read.context, index))
                    asker = self.progress.get(read.asker)
                    if asker is not None and (
                        self._lacks_commit(asker) or (asker.is_spare and asker.next_index <= index)
                    ):
                        # The follower must apply up to this index before it can serve the read.
                        asker.must_send = self.must_flush = True
            if self.reads.is_round_in_flight or not self._may_start_round():
                return
            self.reads.start_round(raft.me, raft.log.commit)
            self.send_heartbeats()

    # Spare members.

    def _find_spares(self, reached_by: Callable[[Member], int], reached: int) -> None:
        """Mark as *spare* the followers that the quorum does not currently need. Messages to them may be deferred.

        ``reached`` is the log index or read round that a majority has acknowledged, and ``reached_by(member)`` is how
        far that member has acknowledged. If a follower is behind ``reached``, the majority formed without it, so it is
        spare.
        """
        prompt = self._raft.prompt_peers
        if prompt is None:
            return
        for member, progress in self.progress.items():
            if reached_by(member) < reached and progress.state is _REPLICATE and member.peer_id not in prompt:
                progress.is_spare = True
            elif progress.is_spare:
                progress.is_spare, self.must_flush = False, True

    def _spare_nobody(self) -> None:
        for progress in self.progress.values():
            if progress.is_spare:
                progress.is_spare, self.must_flush = False, True

    def withholds(self, with_commit: bool) -> bool:
        log = self._raft.log
        for progress in self.progress.values():
            if progress.is_spare and progress.next_index <= log.last_index and not progress.is_paused:
                return True
            if with_commit and progress.sent_commit < log.commit and self._lacks_commit(progress):
                return True
        return self._is_round_withheld

    def send_withheld(self) -> None:
        self._spare_nobody()
        for progress in self.progress.values():
            if self._lacks_commit(progress):
                progress.must_send = self.must_flush = True
        if self._is_round_withheld:
            self.send_heartbeats()

    def show_life(self) -> None:
        """Send every member the commit index and a heartbeat now, without waiting for the next tick."""
        self.send_withheld()
        self.send_heartbeats()
        self.flush()

    # Sending.

    def send_heartbeats(self, payload: bytes = b"") -> None:
        """Send a heartbeat to every member whose messages are not being deferred.

        Periodic heartbeats carry a ``payload``. Heartbeats that only confirm reads carry none, because the reply only
        needs to show that the member still follows this leader.
        """
        raft = self._raft
        commit = raft.log.commit
        self._is_round_withheld = False
        for member, progress in self.progress.items():
            if progress.is_spare:
                self._is_round_withheld = True
                continue
            raft.send_now(
                Heartbeat(
                    raft.me,
                    member,
                    raft.term,
                    raft.cluster_id,
                    # Never commit beyond what the member acknowledged: its later entries may come from another leader.
                    min(progress.match, commit),
                    self.reads.number,
                    payload,
                )
            )

    def _send_timeout_now(self) -> None:
        raft = self._raft
        if self.transferee is not None:
            raft.send_now(TimeoutNow(raft.me, self.transferee, raft.term, raft.cluster_id))

    def flush(self) -> None:
        """Send each member the entries and commit index that it lacks, as far as flow control allows.

        Call this when ``must_flush`` is set.
        """
        self.must_flush = False
        log, prompt = self._raft.log, self._raft.prompt_peers
        for progress in self.progress.values():
            if progress.is_spare and not progress.must_send:
                continue
            while progress.next_index <= log.last_index and self._send_append(progress):
                pass
            is_told = prompt is None or progress.member.peer_id in prompt
            if progress.must_send or (is_told and self._lacks_commit(progress)):
                progress.must_send = False
                self._send_append(progress, may_be_empty=True)

    def _lacks_commit(self, progress: Progress) -> bool:
        """Return whether the member can be sent a newer commit index now.

        Return False while flow control has paused sending to the member. The next Append will carry the commit index.
        """
        return (
            progress.sent_commit < min(self._raft.log.commit, progress.next_index - 1)
            and not progress.is_paused
            and progress.state is not ProgressState.SNAPSHOT
        )

    def _send_append(self, progress: Progress, may_be_empty: bool = False) -> bool:
        if progress.is_paused or progress.is_distrusted or progress.state is ProgressState.SNAPSHOT:
            return False
        raft = self._raft
        log = raft.log
        prev_index = progress.next_index - 1
        entries: tuple[Entry, ...] = ()
        try:
            prev_term: Term = log.term(prev_index)
            if prev_index < log.last_index and not (progress.is_window_full and progress.state is _REPLICATE):
                entries = tuple(log.entries(prev_index + 1, log.last_index + 1, raft.config.max_append_bytes))
        except Compacted:
            return self._offer_snapshot(progress)
        if not entries and not may_be_empty:
            return False
        self._sequence += 1
        raft.send_now(
            Append(
                raft.me,
                progress.member,
                raft.term,
                raft.cluster_id,
                prev_index,
                prev_term,
                entries,
                log.commit,
                self._sequence,
            )
        )
        if len(entries) == 1:
            size = len(entries[0].data)
        else:
            size = sum(len(entry.data) for entry in entries)
        progress.sent(len(entries), size, log.commit)
        if entries:
            progress.must_send = False
        elif progress.is_window_full:
            progress.is_paused = True
        return True

    def _offer_snapshot(self, progress: Progress) -> bool:
        raft = self._raft
        if not progress.is_recently_active:
            return False  # the member does not answer
        meta = raft.log.snapshot_meta()
        if meta.index + 1 < raft.log.first_index or meta.index <= progress.match:
            return False  # the newest snapshot leaves a gap before the log, or has nothing that the member lacks
        progress.become_snapshot(meta.index)
        progress.offered = meta
        progress.must_send = False
        raft.send_now(InstallSnapshot(raft.me, progress.member, raft.term, raft.cluster_id, meta))
        return False

    def _offer_snapshots_again(self) -> None:
        """Repeat pending snapshot offers, in case an offer or its reply was lost.

        The same snapshot is offered again, because a newer one would restart a long transfer.
        """
        raft = self._raft
        for member, progress in self.progress.items():
            if progress.offered is not None and progress.is_recently_active:
                raft.send_now(InstallSnapshot(raft.me, member, raft.term, raft.cluster_id, progress.offered))
