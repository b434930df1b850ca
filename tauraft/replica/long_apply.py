"""Keeps sending heartbeats and replies while a replica applies a log entry that takes a long time.

A replica reads no messages while it applies an entry. If it also sent none, the followers would start an election. They
would also learn of the commit late, and begin the same long work only after the leader had finished.

The tables therefore report progress during a command (``TableSet.on_progress``), and this module sends Raft messages
from that callback. It does so for at most ``LONGEST_NS``, and only while the handler is changing rows, so a leader that
hangs is still replaced.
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
    """Sends heartbeats or replies while a long log entry is being applied, at most once in ``BATCH_NS``."""

    def __init__(self, raft: Raft, clock: Clock, send_now: Callable[[Sequence[Message]], object]) -> None:
        self.began_ns = 0  # when the current entry began
        self.since_ns = NEVER_NS  # when the current entry began or signs of life were last sent; else ``NEVER_NS``
        self.failure: Exception | None = None  # the caller must raise this after the entry
        self._raft, self._clock, self._send_now = raft, clock, send_now

    def progressed(self) -> None:
        """Send a heartbeat or reply if one is due. This is called from within a plugin's handler.

        An exception would become the command's result on this replica alone, so it is stored in ``failure`` instead.
        """
        now_ns = self._clock.monotonic_ns()
        if now_ns - self.since_ns < BATCH_NS or now_ns - self.began_ns > LONGEST_NS or not has_spare_stack():
            return
        self.since_ns = now_ns
        try:
            self._send_now(self._raft.signs_of_life())
        except Exception as error:
            self.since_ns, self.failure = NEVER_NS, error
