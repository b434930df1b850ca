"""Linearizable reads that wait for their index. All that arrive together share one ``read_index`` of the core (thesis
6.4).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

import trio

from tauraft.core import Index, Member, Raft
from tauraft.replica.clock import Clock
from tauraft.replica.served import ServedReplica

Done: TypeAlias = Callable[[Index | None], object]  # None: there is no leader now; ask again

LEADER_PAUSE_S: Final = 0.05


class Reads:
    """The reads that wait, and the requests to the core that are under way, each with its ``context``."""

    def __init__(self, raft: Raft, clock: Clock, first_context: int, timeout_ns: int) -> None:
        """``timeout_ns``: after this time a request counts as lost."""
        self._raft, self._clock, self._timeout_ns = raft, clock, timeout_ns
        self._context = first_context
        self.waiting: list[Done] = []
        self.asked: dict[int, tuple[int, list[Done]]] = {}  # context -> when, for whom
        self._asked_of: tuple[Member, int] | None = None  # the leader, and its term

    def add(self, done: Done) -> None:
        self.waiting.append(done)

    def ask(self) -> None:
        """If there is a leader, ask the core for an index for all that wait. What another leader was asked may have died with it."""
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

    def answered(self, context: int) -> list[Done]:
        """The reads that this request was for; none if it was given up meanwhile."""
        _, waiting = self.asked.pop(context, (0, []))
        return waiting

    def tick(self) -> None:
        """Repeat lost requests. Without a leader, the reads end with None."""
        lost_before_ns = self._clock.monotonic_ns() - self._timeout_ns
        for context, (asked_ns, waiting) in list(self.asked.items()):
            if asked_ns < lost_before_ns:
                del self.asked[context]
                self.waiting += waiting
        if self._raft.leader is None:
            self._give_up_waiting()

    def give_up(self) -> None:
        """End all reads with None, also those whose request is under way."""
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


async def confirm_read(replica: ServedReplica) -> None:
    """Returns once all that was acknowledged before the call is applied at ``replica``."""
    told: list[Index | None] = [None]
    while told[-1] is None:
        answered = trio.Event()

        def done(index: Index | None, answered: trio.Event = answered) -> None:
            told.append(index)
            answered.set()

        replica.read_index(done)
        await answered.wait()
        if told[-1] is None:
            await trio.sleep(LEADER_PAUSE_S)
