"""Linearizable reads that are waiting for their read index (Raft thesis 6.4).

All reads that arrive together share one ``read_index`` request to the Raft core.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from tauraft.core import Index, Member, Raft
from tauraft.server.replica.clock import Clock

Done: TypeAlias = Callable[[Index | None], object]  # called with None if there is no leader; the caller then retries


class Reads:
    """Batches a replica's linearizable reads into ``read_index`` requests, and retries requests that are lost."""

    def __init__(self, raft: Raft, clock: Clock, first_context: int, timeout_ns: int) -> None:
        """Create an empty set of reads. A request that is unanswered after ``timeout_ns`` counts as lost."""
        self._raft, self._clock, self._timeout_ns = raft, clock, timeout_ns
        self._context = first_context
        self.waiting: list[Done] = []
        self.asked: dict[int, tuple[int, list[Done]]] = {}  # context -> (time of the request, callbacks)
        self._asked_of: tuple[Member, int] | None = None  # the leader, and its term
        self.are_held = False  # the core has postponed reads until the log has the real time (SAFETY 123)

    def add(self, done: Done) -> None:
        self.waiting.append(done)

    def ask(self) -> None:
        """Send one ``read_index`` request for all waiting reads, if a leader is known.

        Requests that were sent to an earlier leader are repeated, because they may have been lost with it.
        """
        leader = self._raft.leader
        if leader is None or not (self.waiting or self.asked):
            return
        if self._asked_of != (leader, self._raft.term):
            self._asked_of = leader, self._raft.term
            self._take_back()
        if self.waiting:
            self._context += 1
            self.asked[self._context] = (self._clock.monotonic_ns(), self.waiting)
            self.waiting = []
            self._raft.read_index(self._context)

    def resume(self) -> None:
        self.are_held = False
        self._raft.resume_reads()

    def answered(self, context: int) -> list[Done]:
        """Remove and return the callbacks of the request ``context``, or an empty list if it was abandoned."""
        _, waiting = self.asked.pop(context, (0, []))
        return waiting

    def tick(self) -> None:
        """Retry the reads whose ``read_index`` request to the Raft core has timed out.

        If there is no leader, give up instead: the callback of each waiting read is called with None.
        """
        lost_before_ns = self._clock.monotonic_ns() - self._timeout_ns
        for context, (asked_ns, waiting) in list(self.asked.items()):
            if asked_ns < lost_before_ns:
                del self.asked[context]
                self.waiting += waiting
        if self._raft.leader is None:
            self._give_up_waiting()

    def give_up(self) -> None:
        """Fail all reads, including those already in flight, by calling their callbacks with None."""
        self._take_back()
        self._give_up_waiting()

    def _take_back(self) -> None:
        for _, waiting in self.asked.values():
            self.waiting += waiting
        self.asked.clear()

    def _give_up_waiting(self) -> None:
        waiting, self.waiting = self.waiting, []
        for done in waiting:
            done(None)
