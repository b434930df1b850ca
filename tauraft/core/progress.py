"""The leader's record of one member's replication progress, with flow control.

    PROBE      the leader searches for the point where the logs match, one Append at a time
    REPLICATE  the logs match, so Appends are pipelined within a window of messages and bytes
    SNAPSHOT   the member needs compacted entries, so it gets no Appends until the snapshot has arrived

``match`` is the last index that the member has acknowledged in this term, and ``next_index`` is the next index to send.
``match < next_index`` always holds.

If the member rejects an Append or is reported as unreachable, the leader assumes that messages were lost and returns to
PROBE. If sending is paused, each heartbeat reply lets the leader send one more Append, which reveals any loss.

A member has lost data if it first acknowledges entries and then rejects a later Append because it lacks them. Such a
member is *distrusted*: for the rest of the leader's term, it gets only heartbeats and does not count towards any quorum
(SAFETY 14).
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from tauraft.core.messages import Index, Member, SnapshotMeta


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "_max_inflight",
        "_max_inflight_bytes",
        "ignored_up_to",
        "is_distrusted",
        "is_paused",
        "is_recently_active",
        "is_spare",
        "is_window_full",
        "match",
        "member",
        "must_send",
        "next_index",
        "offered",
        "pending_snapshot",
        "sent_commit",
        "sequence_at_match",
        "state",
    )

    def __init__(self, member: Member, next_index: Index, max_inflight: int, max_inflight_bytes: int) -> None:
        self.member = member
        self.state = ProgressState.PROBE
        self.match: Index = 0
        self.next_index = next_index
        self.is_paused = False
        self.is_recently_active = True
        self.is_spare = False  # the last majority did not need this member, so entries for it may be deferred
        self.must_send = False  # send an Append even if there are no new entries
        self.pending_snapshot: Index = 0
        self.offered: SnapshotMeta | None = None  # the snapshot that was offered, in state SNAPSHOT
        self.sent_commit: Index = 0
        self.sequence_at_match = 0  # the sequence number of the newest Append when ``match`` last advanced
        self.ignored_up_to = 0  # replies to Appends up to this sequence number are ignored
        self.is_distrusted = False
        self._max_inflight = max_inflight
        self._max_inflight_bytes = max_inflight_bytes
        self._inflight: deque[tuple[Index, int]] = deque()
        self._inflight_bytes = 0
        self.is_window_full = False

    @property
    def inflight(self) -> int:
        return len(self._inflight)

    def become_probe(self) -> None:
        next_index = self.match + 1
        if self.state is ProgressState.SNAPSHOT:
            next_index = max(next_index, self.pending_snapshot + 1)
        self._reset(ProgressState.PROBE, next_index)

    def start_over(self, last_index: Index) -> None:
        """Forget what the member acknowledged, and probe backwards from the end of the log as for a new member."""
        self.match = 0
        self.is_distrusted = False
        self._reset(ProgressState.PROBE, last_index + 1)
        self.must_send = True

    def become_replicate(self) -> None:
        self._reset(ProgressState.REPLICATE, self.match + 1)

    def become_snapshot(self, index: Index) -> None:
        self._reset(ProgressState.SNAPSHOT, index + 1)
        self.pending_snapshot = index
        self.sent_commit = index

    def _reset(self, state: ProgressState, next_index: Index) -> None:
        self.state = state
        self.next_index = next_index
        self.is_paused = self.is_spare = False
        self.pending_snapshot = 0
        self.offered = None
        self.sent_commit = min(self.sent_commit, next_index - 1)
        self._inflight.clear()
        self._inflight_bytes = 0
        self.is_window_full = False

    def sent(self, count: int, size_bytes: int, commit: Index) -> None:
        """Record that an Append with ``count`` entries was sent, and pause sending if no more may be in flight."""
        self.sent_commit = commit
        if not count:
            return
        if self.state is ProgressState.REPLICATE:
            self.next_index += count
            self._inflight.append((self.next_index - 1, size_bytes))
            self._inflight_bytes += size_bytes
            self.is_paused = self.is_window_full = (
                len(self._inflight) >= self._max_inflight or self._inflight_bytes >= self._max_inflight_bytes
            )
        else:
            self.is_paused = True

    def acknowledged(self, index: Index) -> bool:
        """Record that the member has the log up to ``index``. Return True if this is new information."""
        if index <= self.match:
            return False
        self.match = index
        if self.next_index <= index:
            self.next_index = index + 1
        self.is_paused = False
        return True

    def free_up_to(self, index: Index) -> None:
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self._inflight_bytes -= inflight.popleft()[1]
        self.is_paused = self.is_window_full = (
            len(inflight) >= self._max_inflight or self._inflight_bytes >= self._max_inflight_bytes
        )

    def rejected(self, index: Index, hint: Index) -> bool:
        """Handle the member's rejection of an Append with ``prev_index == index``.

        Return False if the reply is stale.
        """
        if self.state is ProgressState.REPLICATE:
            if index <= self.match:
                return False
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or index != self.next_index - 1:
            return False
        self.next_index = max(min(index, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next_index - 1)
        self.is_paused = False
        return True
