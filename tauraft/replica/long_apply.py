"""Keeps a replica in touch with the others while it applies an entry that takes long.

An atomic command cannot be split, and a replica reads no messages while it applies one. If it also sent none, the
followers would learn of the commit only when the leader had finished. They would start an election in the meantime, or
else keep their own callers waiting a second time.

The tables therefore report their progress (``TableSet.on_progress``), and this module then sends the Raft core's signs
of life. All replicas apply the entry at the same time, and none takes another for dead. A handler that is slow without
changing rows reports no progress, and one that writes without end is covered only for ``LONGEST_NS``. A leader that
hangs is therefore still replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from tauraft.core import Message, Raft
from tauraft.limits import BATCH_NS, SECOND_NS
from tauraft.machine import has_spare_stack
from tauraft.replica.clock import Clock
from tauraft.replica.proposer import NEVER_NS

LONGEST_NS: Final = 30 * SECOND_NS  # no signs of life are sent once an entry has taken this long


class LongApply:
    """Sends signs of life while an entry is applied, at most once in ``BATCH_NS``."""

    def __init__(self, raft: Raft, clock: Clock, send_now: Callable[[Sequence[Message]], object]) -> None:
        self.began_ns = 0  # when the current entry began
        self.since_ns = NEVER_NS  # when the current entry began or signs of life were last sent; else ``NEVER_NS``
        self.failure: Exception | None = None  # the caller must raise this after the entry
        self._raft, self._clock, self._send_now = raft, clock, send_now

    def progressed(self) -> None:
        """Send signs of life if they are due. This is called from within a plugin's handler.

        An exception would become the command's answer on this replica alone, so it is stored in ``failure`` instead.
        """
        now_ns = self._clock.monotonic_ns()
        if now_ns - self.since_ns < BATCH_NS or now_ns - self.began_ns > LONGEST_NS or not has_spare_stack():
            return
        self.since_ns = now_ns
        try:
            self._send_now(self._raft.signs_of_life())
        except Exception as error:
            self.since_ns, self.failure = NEVER_NS, error
