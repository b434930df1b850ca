"""Linearizable reads by the ReadIndex protocol (Raft thesis 6.4), for the leader's own reads and its followers'.

To serve a read, the leader records its commit index and then sends heartbeats. Once a quorum has answered them, the
leader knows that no newer leader had committed anything beyond that index, so the read can be served at that index.

Each heartbeat carries the number of the newest confirmation round, and a reply to one round also counts for all earlier
rounds. Reads that arrive while a round is in flight share the next round, so a thousand readers cost one round of
heartbeats.

The leader queues reads with ``ask``, begins a round with ``start_round``, and records heartbeat replies with
``acknowledged``. ``confirmed`` then returns the reads that can be served. No read relies on a clock (SAFETY 19).
"""

from __future__ import annotations

from collections import defaultdict, deque

from tauraft.core.messages import Index, Member
from tauraft.records import transient

_MAX_WAITING = 65_536


@transient
class AskedRead:
    """A linearizable read that waits for the leader's confirmation.

    ``asker`` is the follower that requested it, or None for the leader itself. ``context`` is the requester's id for
    the read.
    """

    asker: Member | None
    context: int


class PendingReads:
    """The linearizable reads that a leader has yet to confirm, grouped into heartbeat rounds, oldest first."""

    __slots__ = ("_acknowledgements", "_rounds", "_waiting", "acknowledged_by", "number")

    def __init__(self, me: Member) -> None:
        self.number = 0  # the number of the newest round, or 0 before the first
        self._acknowledgements: defaultdict[Member, int] = defaultdict(int, {me: 0})
        self.acknowledged_by = self._acknowledgements.__getitem__  # the newest round that a member has answered
        self._waiting: list[AskedRead] = []
        self._rounds: deque[tuple[int, Index, list[AskedRead]]] = deque()

    @property
    def is_round_in_flight(self) -> bool:
        return bool(self._rounds)

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    def ask(self, read: AskedRead) -> None:
        """Queue a read for the next heartbeat round. If the queue is full, drop the read; its caller will retry."""
        if len(self._waiting) < _MAX_WAITING:
            self._waiting.append(read)

    def start_round(self, me: Member, commit: Index) -> None:
        """Begin a heartbeat round for all queued reads.

        They can be served at index ``commit`` once a quorum replies.
        """
        self.number += 1
        self._acknowledgements[me] = self.number
        waiting, self._waiting = self._waiting, []
        self._rounds.append((self.number, commit, waiting))

    def acknowledged(self, member: Member, number: int) -> bool:
        """Record that ``member`` replied to heartbeat round ``number``.

        Return True if the member had not yet replied to this round or a later one.
        """
        if not 0 < number <= self.number or number <= self._acknowledgements.get(member, 0):
            return False
        self._acknowledgements[member] = number
        return True

    def forget(self, member: Member) -> None:
        """Stop counting the heartbeat replies of ``member`` towards the confirmation of reads."""
        self._acknowledgements.pop(member, None)

    def confirmed(self, number: int) -> list[tuple[AskedRead, Index]]:
        """Remove and return the reads of all heartbeat rounds up to ``number``, each with its read index.

        Call this once a quorum has replied to that round.
        """
        answered: list[tuple[AskedRead, Index]] = []
        while self._rounds and self._rounds[0][0] <= number:
            _, index, reads = self._rounds.popleft()
            for read in reads:
                answered.append((read, index))
        return answered
