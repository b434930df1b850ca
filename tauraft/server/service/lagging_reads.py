"""Holds linearizable queries back until the log has a recent timestamp (SAFETY 52).

Such a query runs at the time of the last applied entry, which may be long ago if the cluster is idle. If the query's
answer depends on the time, this module proposes a ``Tick``, which does nothing but carry a timestamp. ``requests`` runs
the queries.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

from tauraft.errors import TauraftError
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Tick
from tauraft.server.replica import ServedReplica
from tauraft.server.state_machine import Item

R = TypeVar("R")


class LaggingReads(Generic[R]):
    """The reads of one replica that wait for a later cluster time to be applied."""

    def __init__(self, replica: ServedReplica) -> None:
        self._replica = replica
        self._reads: list[tuple[int, R]] = []  # each with the time that it needs
        self._proposed_ns = 0  # the last ``Tick`` gets at least this timestamp, unless it is lost or the leader changes

    def __bool__(self) -> bool:
        return bool(self._reads)

    def time_needed_ns(self, seen_now_ns: int) -> int:
        """Return the earliest cluster time at which a query may run now, if its client has seen ``seen_now_ns``."""
        estimate_ns = self._replica.leading.now_of_reads_ns(0)
        return max(estimate_ns - self._replica.leading.read_lag_ns, min(seen_now_ns, estimate_ns))

    def add(self, needed_ns: int, read: R) -> None:
        must_propose = not self._reads or needed_ns > self._proposed_ns
        self._reads.append((needed_ns, read))
        if must_propose:
            self._propose()

    def take_due(self) -> list[R]:
        """Remove and return the reads whose time has been applied."""
        applied_ns = self._replica.machine.state.now_ns
        return self._take(lambda needed_ns, _: needed_ns <= applied_ns)

    def sweep(self, is_abandoned: Callable[[R], bool]) -> list[R]:
        """Remove and return the reads that need not or cannot wait any longer, and propose again for the others.

        Call this periodically, because a ``Tick`` may be lost.
        """
        replica = self._replica
        # A new leader may be far behind the time that its predecessor told this replica, so do not wait for that time.
        estimate_ns = replica.leading.now_of_reads_ns(0)
        self._reads = [(min(needed_ns, estimate_ns), read) for needed_ns, read in self._reads]
        taken = self.take_due() + self._take(
            lambda _, read: replica.availability.suspension is not None or is_abandoned(read)
        )
        if self._reads:
            self._propose()
        return taken

    def _take(self, is_done: Callable[[int, R], bool]) -> list[R]:
        taken, kept = list[R](), list[tuple[int, R]]()
        for needed_ns, read in self._reads:
            if is_done(needed_ns, read):
                taken.append(read)
            else:
                kept.append((needed_ns, read))
        self._reads = kept
        return taken

    def _propose(self) -> None:
        self._proposed_ns = self._replica.leading.now_of_reads_ns(0)
        with suppress(TauraftError):  # if there is no leader, or the command does not fit, the next sweep tries again
            self._replica.intake.propose([Item(0, 0, 0, 0, encode_message(Tick()))])
