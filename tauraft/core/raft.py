"""The Raft state of one replica: events go in, and the work to perform comes out as a ``Ready``.

The inputs are ``tick`` (elapsed time), ``step`` (a message), ``propose``, ``change_membership``, ``read_index``,
``transfer`` and the reports of the driver (``persisted``, ``applied``, ``report_unreachable``, ``report_snapshot``).
The only output is ``ready()``: there is no I/O, clock or logging. All randomness comes from the ``Random`` that is
passed in, so the same calls always produce the same output.

This module holds what all roles share: the term, the vote, the current leader, the log, the filtering of messages and
the construction of a ``Ready``. ``roles/`` defines how each role handles ticks and messages.

The term, every vote (including a candidate's own) and accepted entries must be on disk before other members learn of
them (Raft thesis 3.8). A candidate's vote requests also wait until its log is on disk. Otherwise the candidate could
win votes for entries that it then loses in a crash. A leader's Appends do not wait for its disk (thesis 10.2.1).

Advancing the commit index does not by itself cause a disk write. The commit index is written together with the next
entries or vote (SAFETY 25), and a restarted replica learns the current value from its leader.

Membership changes are the exception: before a change is applied, a commit index that includes it is written to disk.
Without this write, a restarted replica would fall back to the old membership until another member told it of the
commit. The only members that know of the commit might be those that the change removed.

All calls come from the thread of the driver (``tauraft/server/replica``). An incoming message can raise only
``CommittedEntryConflict`` or ``AcknowledgedEntriesLost``. Both mean that one of Raft's guarantees has already been
violated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from random import Random
from typing import Literal

from tauraft.core.log import HardStateLost, LogView, RaftLog
from tauraft.core.membership import InvalidChange, MembershipChange, apply_change, encode_change
from tauraft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Index,
    InstallSnapshot,
    Member,
    Membership,
    Message,
    ReadIndexRequest,
    ReadState,
    Ready,
    Role,
    RoleChange,
    SnapshotMeta,
    Term,
    VoteReply,
    VoteRequest,
)
from tauraft.core.progress import ProgressState
from tauraft.core.reads import AskedRead
from tauraft.core.roles.candidate import Candidate
from tauraft.core.roles.follower import Follower
from tauraft.core.roles.leader import Leader
from tauraft.records import dataclass

_ANSWERS = (AppendReply, HeartbeatReply, VoteReply, ReadIndexRequest)
_FROM_LEADER = (Append, Heartbeat, InstallSnapshot)
_MAX_FORWARDED_READS = 4096
_kind_of = attrgetter("kind")
UNANIMOUS_TICKS = 3  # an idle leader sends a heartbeat only every second tick


class ProposalDropped(Exception):
    """The proposal was not appended to the log and has no effect. Retry it later, or on the leader."""

    def __init__(self, reason: Literal["not-leader", "transferring", "overloaded"]) -> None:
        super().__init__(f"the proposal was dropped ({reason}); retry later, or on the leader")
        self.reason = reason


class MembershipChangeRefused(Exception):
    """The membership change was not proposed.

    ``reason`` is "not-leader", "transferring", "pending", "joint", "not-joint" or "invalid".
    """

    def __init__(
        self,
        reason: Literal["not-leader", "transferring", "pending", "joint", "not-joint", "invalid"],
        detail: str,
    ) -> None:
        super().__init__(f"the membership change was refused ({reason}): {detail}")
        self.reason = reason


class TransferRefused(Exception):
    """The leadership transfer was not started. ``reason`` is "not-leader" or "not-a-voter"."""

    def __init__(self, reason: Literal["not-leader", "not-a-voter"]) -> None:
        super().__init__(f"the transfer of leadership was refused: {reason}")
        self.reason = reason


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The Raft settings of one replica.

    The caller decides how long a tick lasts. Sizes in bytes count only entry data.
    """

    me: Member
    cluster_id: bytes
    election_ticks: int = 10  # timeouts are drawn from [election_ticks, 2 * election_ticks)
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    max_append_bytes: int = 256 << 10
    max_inflight: int = 256  # unacknowledged Appends per member
    max_inflight_bytes: int = 16 << 20
    max_uncommitted_bytes: int = 64 << 20
    max_committed_bytes_per_ready: int = 16 << 10
    step_down_on_removal: bool = True

    def __post_init__(self) -> None:
        if self.heartbeat_ticks < 1 or self.election_ticks <= self.heartbeat_ticks:
            raise ValueError(
                f"expected election_ticks > heartbeat_ticks >= 1, got election_ticks={self.election_ticks} and "
                f"heartbeat_ticks={self.heartbeat_ticks}"
            )
        if self.max_inflight < 1 or self.max_inflight_bytes < 1:
            raise ValueError(
                f"max_inflight and max_inflight_bytes must be at least 1, got {self.max_inflight} and "
                f"{self.max_inflight_bytes}"
            )


@dataclass(frozen=True, slots=True)
class MemberProgress:
    """The replication progress of one member, as the leader sees it."""

    state: ProgressState
    match: Index
    next_index: Index
    is_paused: bool
    is_recently_active: bool
    pending_snapshot: Index
    inflight: int
    is_distrusted: bool


@dataclass(frozen=True, slots=True)
class Status:
    """A copy of the Raft state, for status reports and maintenance decisions.

    Building it costs more than reading the properties of ``Raft``.
    """

    me: Member
    role: Role
    term: Term
    vote: Member | None
    leader: Member | None
    commit: Index
    applied: Index
    stable: Index
    first_index: Index
    last_index: Index
    membership: Membership
    transferee: Member | None
    progress: Mapping[Member, MemberProgress]


class Raft:
    """The Raft algorithm for one replica. The module docstring explains how to drive it.

    ``hard_state`` and ``log`` come from the disk, and ``membership`` and ``applied`` come from the state machine.
    Committed entries after ``applied`` are delivered again. The constructor raises ``HardStateLost`` if the log has
    entries from a later term than ``hard_state``.
    """

    def __init__(
        self,
        config: RaftConfig,
        hard_state: HardState,
        membership: Membership,
        log: LogView,
        random: Random,
        applied: Index = 0,
    ) -> None:
        self.config = config
        self.me = config.me
        self.cluster_id = config.cluster_id
        self.term: Term = hard_state.term
        self.vote: Member | None = hard_state.vote
        self.leader: Member | None = None
        self.membership = membership
        self._all_members = membership.all_members()
        self.log = RaftLog(log, hard_state.commit, applied)
        # A term is always written before its entries, so the stored term was lost. This member may have voted in that
        # term, and could vote a second time.
        if self.log.last_term > hard_state.term:
            raise HardStateLost(self.log.last_term, hard_state.term)
        self.election_elapsed = 0
        self.reply_payload = b""  # the payload of the reply to the heartbeat that is being handled
        self.may_vote = True
        self.may_have_lost_term = False  # see ``doubts_leader``
        self.may_lead = True  # False if this replica cannot apply entries; it still votes and stores entries
        # Whether a leader may confirm reads now. If this returns False, the driver must call ``resume_reads`` later.
        self.may_serve_reads: Callable[[], bool] = lambda: True
        self.prompt_peers: frozenset[str] | None = None  # see ``withhold_from_all_but``
        self._random = random
        self._election_timeout = 0
        self._may_have_news = True  # the role, term or leader may have changed since the last ``RoleChange``
        self._enter_role(Follower(self))
        self._messages_now: list[Message] = []
        self._messages_after_persist: list[Message] = []
        # The roles send through the lists' bound methods, which saves one call for every message.
        self.send_now = self._messages_now.append
        self.send_after_persist = self._messages_after_persist.append
        self._reads: list[ReadState] = []
        self._forwarded_reads: dict[int, int] = {}
        # Start at a random id. A late reply to an earlier process must never match, because it would allow a stale
        # read.
        self._next_forwarded = random.getrandbits(62)
        # The term in which this member was asked to take over as leader. It starts its campaign after it has applied a
        # pending membership change.
        self._delayed_campaign: Term | None = None
        self._ready_number = 0
        self._persisted = 0
        self._term_ready = 0  # the Ready that writes the current term to disk
        self._given_hard_state = hard_state
        self._given_role = RoleChange(Role.FOLLOWER, self.term, None)
        self._draw_election_timeout()

    # State.

    @property
    def commit(self) -> Index:
        return self.log.commit

    @property
    def is_promotable(self) -> bool:
        """Return whether this member may become leader.

        The result is False for a learner, a removed member, and a member that is installing a snapshot. It is also
        False while ``may_vote`` or ``may_lead`` is False.
        """
        return (
            self.may_vote
            and self.may_lead
            and (self.me in self.membership.voters or self.me in self.membership.outgoing)
            and self.log.pending_snapshot is None
        )

    @property
    def last_index(self) -> Index:
        """Return the index of the last log entry, which may be uncommitted."""
        return self.log.last_index

    @property
    def has_pending_change(self) -> bool:
        """Return whether this member is the leader and may have a membership change that is not applied yet.

        Such a change blocks further membership changes.
        """
        state = self._state
        return isinstance(state, Leader) and state.pending_config_index > self.log.applied

    @property
    def is_quiet(self) -> bool:
        """Return whether this member is idle: its whole log is applied, so heartbeats would only prove liveness.

        On a leader, every member must also have the whole log, and no read or transfer may be in progress.
        """
        state, log = self._state, self.log
        if log.applied != log.last_index or not self.is_term_saved:
            return False
        return state.is_quiet if isinstance(state, Leader) else self.leader is not None

    def may_hold_replaced_entries(self, leader_term: Term) -> bool:
        """Return whether uncommitted entries may differ from those that this member acknowledged (SAFETY 23).

        ``may_vote`` is False after the disk has lost its last write. If that write replaced entries, they are back in
        the log. A log that ends with an entry of the leader's term matches the leader's log, so it has none of them.
        """
        return not self.may_vote and self.log.last_term != leader_term

    def doubts_leader(self) -> bool:
        """Return whether the leader may have been deposed in a term that this member's disk has lost (SAFETY 23).

        The driver sets ``may_have_lost_term``. The answer to a read clears it, because a majority has then confirmed the
        leader without this member.
        """
        if not self.may_have_lost_term:
            return False
        voters = self.membership.voters | self.membership.outgoing
        return voters != {self.me, self.leader} or self.log.has_config_up_to(self.log.last_index)

    def status(self) -> Status:
        state = self._state
        progress: dict[Member, MemberProgress] = {}
        if isinstance(state, Leader):
            progress = {
                member: MemberProgress(
                    one.state,
                    one.match,
                    one.next_index,
                    one.is_paused,
                    one.is_recently_active,
                    one.pending_snapshot,
                    one.inflight,
                    one.is_distrusted,
                )
                for member, one in state.progress.items()
            }
        return Status(
            me=self.me,
            role=state.role,
            term=self.term,
            vote=self.vote,
            leader=self.leader,
            commit=self.log.commit,
            applied=self.log.applied,
            stable=self.log.stable,
            first_index=self.log.first_index,
            last_index=self.log.last_index,
            membership=self.membership,
            transferee=state.transferee if isinstance(state, Leader) else None,
            progress=progress,
        )

    # Methods for the driver.

    def tick(self, ticks: int = 1) -> None:
        """Advance Raft's timers by ``ticks``.

        An idle caller may sleep for several ticks and report them in one call.
        """
        self.log.read_again()
        self._state.tick(ticks)

    def tick_quietly(self, ticks: int) -> None:
        """Advance the timers of an idle member (see ``is_quiet``) without sending heartbeats.

        The driver must check that peers are alive by other means, and report them with ``peer_at_work``.
        """
        state = self._state
        if isinstance(state, Leader):
            state.tick_quietly(ticks)
        else:
            state.tick(ticks)

    @property
    def is_transferring(self) -> bool:
        """Whether this member is handing its leadership over, and so accepts no proposal."""
        return isinstance(self._state, Leader) and self._state.transferee is not None

    def propose(self, data: bytes | Sequence[bytes], kind: EntryKind = EntryKind.BATCH) -> tuple[Index, Term]:
        """Append one or more entries to the leader's log. Return the index of the first entry and the current term.

        A later leader may still overwrite the entries. An entry is committed only when ``Ready.committed`` contains one
        with the same index *and* term. Raise ``ProposalDropped`` if the entries cannot be appended now.
        """
        state = self._state
        if not isinstance(state, Leader) or not self._is_voter():
            raise ProposalDropped("not-leader")
        if state.transferee is not None:
            raise ProposalDropped("transferring")
        first = state.propose(kind, (data,) if isinstance(data, bytes) else data)
        if first is None:
            raise ProposalDropped("overloaded")
        return first, self.term

    def change_membership(self, change: MembershipChange) -> Index:
        """Propose a membership change and return the index of its entry.

        The change takes effect when the entry is applied. Raise ``MembershipChangeRefused`` if it cannot be proposed.
        """
        state = self._state
        if not isinstance(state, Leader) or not self._is_voter():
            raise MembershipChangeRefused("not-leader", "only a leader that is still a voter can change the membership")
        if state.transferee is not None:
            raise MembershipChangeRefused(
                "transferring", "a leadership transfer is in progress; retry on the new leader"
            )
        if state.pending_config_index > self.log.applied:
            raise MembershipChangeRefused(
                "pending",
                "an earlier membership change may still be in progress: the leader must first apply log entry "
                f"{state.pending_config_index}, and has only reached entry {self.log.applied}; retry shortly",
            )
        if not change.steps and not self.membership.is_joint:
            raise MembershipChangeRefused(
                "not-joint",
                "an empty membership change is only valid to end a joint configuration, and the cluster is not in one",
            )
        if change.steps and self.membership.is_joint:
            raise MembershipChangeRefused(
                "joint",
                "another membership change is in progress (the cluster is in a joint configuration); retry when it "
                "has finished",
            )
        try:
            apply_change(self.membership, change)
        except InvalidChange as error:
            raise MembershipChangeRefused("invalid", str(error)) from error
        index = state.propose(EntryKind.CONFIG, (encode_change(change),))
        if index is None:
            raise MembershipChangeRefused("pending", "too much log data is waiting to be committed; retry shortly")
        return index

    def apply_membership(self, change: MembershipChange) -> Membership:
        """Apply the change from a committed CONFIG entry, and return the new membership.

        An invalid change has no effect on any replica.
        """
        try:
            self._adopt(apply_change(self.membership, change))
        except InvalidChange:
            # Every replica has the same membership at this entry, so all of them ignore the change.
            return self.membership
        return self.membership

    def resume_reads(self) -> None:
        """Confirm the reads that have waited for ``may_serve_reads``."""
        if isinstance(self._state, Leader):
            self._state.resume_reads()

    def read_index(self, context: int) -> None:
        """Request the log index that must be applied before a linearizable read can be served.

        The index arrives in ``Ready.reads``, tagged with ``context``. It never arrives if the leader is lost first.
        Context 0 is reserved for the core's own requests, and the driver ignores their answers.
        """
        state = self._state
        if isinstance(state, Leader):
            state.ask_read(AskedRead(None, context))
        elif self.leader is not None:
            if len(self._forwarded_reads) >= _MAX_FORWARDED_READS:
                # The oldest request was probably lost, and its caller will retry.
                del self._forwarded_reads[next(iter(self._forwarded_reads))]
            self._next_forwarded += 1
            self._forwarded_reads[self._next_forwarded] = context
            self.send_now(ReadIndexRequest(self.me, self.leader, self.term, self.cluster_id, self._next_forwarded))

    def transfer(self, to: Member) -> None:
        """Transfer leadership to member ``to`` as soon as it has the whole log.

        The leader abandons the transfer after one election timeout. Raise ``TransferRefused`` if this member is not the
        leader or ``to`` is not a voter.
        """
        state = self._state
        if not isinstance(state, Leader):
            raise TransferRefused("not-leader")
        if to not in self.membership.voters:
            raise TransferRefused("not-a-voter")
        if to != self.me:
            state.start_transfer(to)

    def campaign(self) -> None:
        """Start an election now. Do nothing if this member may not become leader."""
        self.start_campaign(is_transfer=False)

    def campaign_at_start(self) -> None:
        """Start a pre-vote as soon as the replica starts, without waiting for an election timeout.

        This speeds up recovery after a power cut, when there is no leader. It does not depose a leader that is
        reachable.
        """
        if isinstance(self._state, Follower) and self.leader is None and self.config.pre_vote:
            self.start_campaign(is_transfer=False, unanimous_ticks=UNANIMOUS_TICKS)

    def leader_connection_lost(self) -> None:
        """Handle a closed connection to the leader: assume that the leader is dead, and start a pre-vote at once."""
        if self.leader is None or self.is_leader:
            return
        self.forget_leader()
        if self.config.pre_vote:
            self.start_campaign(is_transfer=False)

    def peer_at_work(self, peer_id: str) -> None:
        """Count a peer as alive although no Raft message has arrived from it.

        Its heartbeats or replies may be queued behind a large message, or be sent outside Raft (``tick_quietly``).
        """
        state = self._state
        if isinstance(state, Leader):
            state.is_at_work(peer_id)
        elif isinstance(state, Follower) and self.leader is not None and self.leader.peer_id == peer_id:
            self.election_elapsed = 0

    def never_lead(self) -> None:
        """Bar this replica from leading, because it cannot apply the log.

        It steps down if it is the leader, but it continues to store entries and to vote.
        """
        self.may_lead = False
        if not isinstance(self._state, Follower):
            self.become_follower(self.term, None)

    def pause_applying(self, is_paused: bool) -> None:
        """Stop or resume the delivery of committed entries in ``Ready``. They wait in the log meanwhile."""
        self.log.is_applying_paused = is_paused

    def forget_leader(self) -> None:
        """Treat the current leader as dead, so that this follower is willing to vote for a candidate immediately."""
        if isinstance(self._state, Follower):
            self._follow(None)

    def report_unreachable(self, member: Member) -> None:
        if isinstance(self._state, Leader):
            self._state.report_unreachable(member)

    def report_snapshot(self, member: Member, ok: bool) -> None:
        """Report that the transfer of a snapshot to ``member`` has succeeded or failed."""
        if isinstance(self._state, Leader):
            self._state.report_snapshot(member, ok)

    def withhold_from_all_but(self, peer_ids: frozenset[str]) -> None:
        """Let the leader delay messages to followers in order to batch them. The peers in ``peer_ids`` are exempt.

        Pass the peers whose own clients are waiting for answers. For the remaining followers, the leader delays two
        things:

        - A new commit index is sent only together with the follower's next entries.
        - New entries, and the heartbeats that confirm a read, are delayed unless this follower is needed for a
          majority.

        Delayed messages are sent with the next heartbeat or by ``send_withheld``. The driver calls that method soon
        after ``withholds`` becomes true.
        """
        self.prompt_peers = peer_ids

    def withholds(self, *, with_commit: bool) -> bool:
        """Return whether the leader has deferred messages that ``send_withheld`` would send.

        If ``with_commit`` is true, also return True if some follower has not been sent the current commit index.
        """
        return isinstance(self._state, Leader) and self._state.withholds(with_commit)

    def send_withheld(self) -> None:
        if isinstance(self._state, Leader):
            self._state.send_withheld()

    def signs_of_life(self) -> tuple[Message, ...]:
        """Return heartbeat messages to send while this member is too busy applying entries to read its messages.

        A leader sends heartbeats and its commit index. A follower sends a heartbeat reply, which the leader does not
        count towards confirming any linearizable read.
        """
        state = self._state
        if isinstance(state, Leader):
            state.show_life()
        elif self.leader is not None and self.is_term_saved:
            self.send_now(HeartbeatReply(self.me, self.leader, self.term, self.cluster_id))
        messages = tuple(self._messages_now)
        self._messages_now.clear()
        return messages

    def acknowledged(self) -> Mapping[Member, Index]:
        """Return the last index that each other member has acknowledged in this term.

        The result is empty on a non-leader.
        """
        state = self._state
        return {m: progress.match for m, progress in state.progress.items()} if isinstance(state, Leader) else {}

    def forget_progress(self, member: Member) -> None:
        """Discard the acknowledgements of a member that has lost log entries.

        The member does not count towards a quorum until it acknowledges entries again.
        """
        if isinstance(self._state, Leader):
            self._state.forget_progress(member)

    def set_heartbeat_payload(self, payload: bytes) -> None:
        """Set the payload of the leader's periodic heartbeats. It is reset when this leadership ends."""
        if isinstance(self._state, Leader):
            self._state.heartbeat_payload = payload

    def send_heartbeats(self, payload: bytes) -> None:
        """Let a leader send one round of heartbeats with this payload now, without waiting for a tick."""
        if isinstance(self._state, Leader):
            self._state.send_heartbeats(payload)

    # Ready.

    def has_ready(self) -> bool:
        state = self._state
        if isinstance(state, Leader) and state.must_flush:
            state.flush()
        log, given = self.log, self._given_hard_state
        return bool(
            self._messages_now
            or self._messages_after_persist
            or self._reads
            or log.given < log.last_index
            or (log.pending_snapshot is not None and log.has_snapshot_to_write())
            or (log.handed < log.commit and log.has_committed())
            or self.term != given.term
            or self.vote != given.vote
            or (self._may_have_news and self._is_role_untold())
        )

    def ready(self) -> Ready:
        """Return the work that the caller must perform now. Each message, entry and read is returned only once."""
        state = self._state
        if isinstance(state, Leader) and state.must_flush:
            state.flush()
        self._ready_number += 1
        number = self._ready_number
        log = self.log
        entries: tuple[Entry, ...] = ()
        snapshot = None
        if log.given < log.last_index or log.pending_snapshot is not None:
            entries, snapshot = log.next_write(number)
        committed: tuple[Entry, ...] = ()
        if log.handed < log.commit:
            committed = log.next_committed(self.config.max_committed_bytes_per_ready)
        hard_state = None
        given = self._given_hard_state
        if (
            self.term != given.term
            or self.vote != given.vote
            or ((entries or snapshot is not None) and self.log.commit != given.commit)
            or (committed and committed[-1].index > given.commit and EntryKind.CONFIG in map(_kind_of, committed))
        ):
            if self.term != given.term:
                self._term_ready = number
            hard_state = self._given_hard_state = HardState(self.term, self.vote, self.log.commit)
        if isinstance(state, Candidate) and not state.own_vote_ready:
            state.own_vote_ready = number
        role_change = None
        if self._may_have_news and self._is_role_untold():
            self._may_have_news = False
            role_change = self._given_role = RoleChange(self.role, self.term, self.leader)
        messages_now = tuple(self._messages_now)
        self._messages_now.clear()
        messages_later = tuple(self._messages_after_persist)
        self._messages_after_persist.clear()
        reads: tuple[ReadState, ...] = ()
        if self._reads:
            reads, self._reads = tuple(self._reads), []
        return Ready(
            number,
            hard_state,
            entries,
            snapshot,
            bool(entries) or hard_state is not None or snapshot is not None,
            messages_now,
            messages_later,
            committed,
            reads,
            role_change,
        )

    def persisted(self, number: int) -> None:
        """Report that the writes of all ``Ready`` batches up to ``number`` are on disk."""
        self._persisted = number
        self.log.persisted(number)
        state = self._state
        if isinstance(state, Leader):
            state.own_disk_wrote()
        elif isinstance(state, Candidate) and 0 < state.own_vote_ready <= number and self.me not in state.votes:
            state.count(self.me, True)

    def applied(self, index: Index) -> None:
        """Report that the state machine has applied all entries up to ``index``."""
        if index > self.log.applied:
            self.log.applied = index
            if isinstance(self._state, Leader):
                self._state.leave_joint_when_due()
            elif self._delayed_campaign is not None and not self.log.has_unapplied_config():
                is_still_wanted = self._delayed_campaign == self.term
                self._delayed_campaign = None
                if is_still_wanted:
                    self.start_campaign(is_transfer=True)

    @property
    def is_term_saved(self) -> bool:
        return self.term == self._given_hard_state.term and self._term_ready <= self._persisted

    def _is_role_untold(self) -> bool:
        told = self._given_role
        self._may_have_news = told.role is not self.role or told.term != self.term or told.leader != self.leader
        return self._may_have_news

    # Messages.

    def step(self, message: Message, reply_payload: bytes = b"") -> None:
        """Process a message from another member.

        Stale messages, messages for another member and replies from non-members are dropped. If ``message`` is a
        heartbeat, the reply carries ``reply_payload``. The payload is used only for this message, because the next one
        may come from another leader.
        """
        self.reply_payload = reply_payload
        if message.to != self.me or message.cluster_id != self.cluster_id or message.sender == self.me:
            return
        if isinstance(message, _ANSWERS) and message.sender not in self._all_members:
            # A removed member's higher term must not depose the leader that removed it.
            return
        if (
            isinstance(message, VoteReply)
            and message.commit > self.log.commit
            and self.log.matches(message.commit, message.commit_term)
        ):
            # The sender has committed this entry. Our log has it too, so all entries up to it match and are committed.
            self.log.commit_to(message.commit)
        if message.term > self.term:
            if not self._enter_newer_term(message):
                return
        elif message.term < self.term:
            self._answer_older_term(message)
            return
        if isinstance(message, VoteRequest):
            self._answer_vote_request(message)
        else:
            self._state.step(message)

    def _enter_newer_term(self, message: Message) -> bool:
        """Adopt the newer term of ``message`` where Raft requires it. Return False if the message must be ignored."""
        if isinstance(message, VoteRequest):
            if self._is_leader_alive() and not message.is_transfer:
                return False
            if message.is_pre_vote:
                return True  # a pre-vote changes no term
            if not self.may_vote:
                return False
        if isinstance(message, VoteReply) and message.is_pre_vote and message.granted:
            return True  # the reply carries the term in which we would campaign, not the voter's current term
        self.become_follower(message.term, message.sender if isinstance(message, _FROM_LEADER) else None)
        return True

    def _is_leader_alive(self) -> bool:
        """Return whether the leader was heard from within the minimum election timeout.

        If the leader is alive, a member that asks for votes must have been partitioned or removed from the cluster
        (Raft thesis 4.2.3).
        """
        return (
            self.config.check_quorum and self.leader is not None and self.election_elapsed < self.config.election_ticks
        )

    def _answer_older_term(self, message: Message) -> None:
        if isinstance(message, (Append, Heartbeat)):
            # The sender may be the real leader, if our term grew while we were partitioned. With pre-vote or
            # check-quorum, this reply is its only way to learn of our higher term. Without the reply, we could never
            # rejoin the cluster.
            if self.config.check_quorum or self.config.pre_vote:
                self.send_after_persist(AppendReply(self.me, message.sender, self.term, self.cluster_id, False, 0))
        elif isinstance(message, VoteRequest) and message.is_pre_vote:
            # Without a reply, a candidate in an old term could keep asking forever.
            self.send_after_persist(VoteReply(self.me, message.sender, self.term, self.cluster_id, False, True))

    def _answer_vote_request(self, request: VoteRequest) -> None:
        if not self.may_vote:
            return
        is_free = (
            self.vote == request.sender
            or (self.vote is None and self.leader is None)
            or (request.is_pre_vote and request.term > self.term)
        )
        is_granted = is_free and self.log.is_up_to_date(request.last_index, request.last_term)
        if is_granted and not request.is_pre_vote:
            self.vote = request.sender
            self.election_elapsed = 0
        if is_granted and self.role is Role.PRE_CANDIDATE and self._yields_to(request):
            # Both members lost the leader at the same moment. If both campaigned, they would split the vote and waste
            # an election timeout.
            self.become_follower(self.term, None)
        # A granted pre-vote carries the requested term, so that the candidate does not drop it as stale.
        term = request.term if is_granted else self.term
        # A rejection carries the commit index, because the candidate may not know that a membership change is
        # committed. Suppose that the change removed this member as a voter, and this member has the longer log. The
        # candidate would otherwise keep waiting for a vote that it never gets and no longer needs.
        commit = 0 if is_granted else self.log.commit
        commit_term = self.log.term(commit) if commit else 0
        self.send_after_persist(
            VoteReply(
                self.me,
                request.sender,
                term,
                self.cluster_id,
                is_granted,
                request.is_pre_vote,
                commit,
                commit_term,
            )
        )
        if request.is_pre_vote and is_free and not is_granted and self.role is Role.PRE_CANDIDATE:
            # The other candidate has lost the leader too, and cannot win with its shorter log. It may have ignored our
            # vote request while it still had a leader, so ask it again instead of waiting for another timeout.
            self.send_now(self._vote_request(request.sender, self.term + 1, is_pre_vote=True, is_transfer=False))

    def _yields_to(self, request: VoteRequest) -> bool:
        log = self.log
        return request.sender < self.me or (request.last_term, request.last_index) != (log.last_term, log.last_index)

    # Methods for the roles.

    def answer_read(self, context: int, index: Index) -> None:
        self._reads.append(ReadState(context, index))

    def take_forwarded_answer(self, context: int, index: Index) -> None:
        asked = self._forwarded_reads.pop(context, None)
        if asked is not None:
            self.may_have_lost_term = False
            self.answer_read(asked, index)

    def heard_from_leader(self, leader: Member) -> None:
        self.election_elapsed = 0
        if self.leader != leader:
            self._follow(leader)

    def restore(self, meta: SnapshotMeta) -> None:
        self.log.restore(meta)
        self._adopt(meta.membership)

    def tick_election(self, ticks: int) -> None:
        self.election_elapsed += ticks
        if self.election_elapsed >= self._election_timeout:
            # Forget the leader even if this member may not campaign. Otherwise it would keep rejecting candidates
            # because it considers that leader alive.
            if self.leader is not None:
                self._follow(None)
            if self.is_promotable:
                self.election_elapsed = 0
                self.start_campaign(is_transfer=False)

    def start_campaign(self, is_transfer: bool, unanimous_ticks: int = 0) -> None:
        if self.is_leader or not self.is_promotable:
            return
        # A committed membership change determines whose votes count, so apply it first (SAFETY 25).
        if self.log.has_unapplied_config():
            self._delayed_campaign = self.term if is_transfer else None
            return
        if self.config.pre_vote and not is_transfer:
            self._ask_pre_votes(unanimous_ticks)
        else:
            self.campaign_for_real(is_transfer)

    def _ask_pre_votes(self, unanimous_ticks: int) -> None:
        self._follow(None)
        self.election_elapsed = 0
        self._draw_election_timeout()
        candidate = Candidate(self, is_pre_vote=True, unanimous_ticks=unanimous_ticks)
        self._enter_role(candidate)
        self._ask_for_votes(self.term + 1, is_pre_vote=True, is_transfer=False)
        # The member's own pre-vote counts at once, because nothing has to be written.
        candidate.count(self.me, True)

    def campaign_for_real(self, is_transfer: bool) -> None:
        self._enter_term(self.term + 1)
        self.vote = self.me
        self._enter_role(Candidate(self, is_pre_vote=False))
        self._ask_for_votes(self.term, is_pre_vote=False, is_transfer=is_transfer)

    def _ask_for_votes(self, term: Term, is_pre_vote: bool, is_transfer: bool) -> None:
        send = self.send_now if is_pre_vote else self.send_after_persist
        for member in sorted(self.membership.voters | self.membership.outgoing):
            if member != self.me:
                send(self._vote_request(member, term, is_pre_vote, is_transfer))

    def _vote_request(self, to: Member, term: Term, is_pre_vote: bool, is_transfer: bool) -> VoteRequest:
        log = self.log
        return VoteRequest(self.me, to, term, self.cluster_id, log.last_index, log.last_term, is_pre_vote, is_transfer)

    def become_follower(self, term: Term, leader: Member | None) -> None:
        self._enter_term(term)
        self._follow(leader)
        self._enter_role(Follower(self))

    def become_leader(self) -> None:
        self._follow(self.me)
        self.election_elapsed = 0
        self._enter_role(Leader(self))

    def _enter_role(self, state: Follower | Candidate | Leader) -> None:
        self._state: Follower | Candidate | Leader = state
        self.role = state.role
        self.is_leader = state.role is Role.LEADER  # cached because each write reads it many times
        self._may_have_news = True

    def _enter_term(self, term: Term) -> None:
        if term != self.term:
            self.term = term
            self.vote = None
        self._follow(None)
        self.election_elapsed = 0
        self._draw_election_timeout()

    def _follow(self, leader: Member | None) -> None:
        self.leader = leader
        self._may_have_news = True
        self._forwarded_reads.clear()

    def _draw_election_timeout(self) -> None:
        ticks = self.config.election_ticks
        self._election_timeout = ticks + self._random.randrange(ticks)

    def _is_voter(self) -> bool:
        return self.me in self.membership.voters or self.me in self.membership.outgoing

    def _adopt(self, membership: Membership) -> None:
        self.membership = membership
        self._all_members = membership.all_members()
        state = self._state
        if isinstance(state, Candidate) and not self.is_promotable:
            # The change removes the vote of a member that is currently campaigning.
            self.become_follower(self.term, None)
        if not isinstance(state, Leader):
            return
        state.adopt_membership()
        state.membership_applied()
        if not self._is_voter() and self.config.step_down_on_removal:
            state.leave_office()
