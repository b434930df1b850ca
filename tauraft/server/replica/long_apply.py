"""Keeps sending heartbeats and replies while a replica applies a log entry that takes a long time.

A replica reads no messages while it applies an entry. If a leader also sent no messages during that time, its followers
would start an election. The followers would also learn late that the entry is committed, so they would start applying
it only after the leader had finished.

To prevent this, the tables call ``TableSet.on_progress`` while a command changes rows, and this module sends Raft
messages from that callback. It stops after ``LONGEST_NS``. A handler that hangs without changing rows triggers no
callback, so a hung leader is still replaced. While the leader prepares an entry, ``HandlerGuard`` also calls this
module, for a handler that it runs in a helper thread.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from tauraft.core import Message, Raft
from tauraft.limits import BATCH_NS, SECOND_NS
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.proposing.proposer import NEVER_NS
from tauraft.server.state_machine import has_spare_stack

LONGEST_NS: Final = 30 * SECOND_NS  # no more heartbeats or replies are sent once an entry has taken this long


class LongApply:
    """Shows the other members that this replica is alive while it applies a slow log entry.

    A leader sends heartbeats, and a follower sends heartbeat replies, at most once every ``BATCH_NS``.
    """

    def __init__(self, raft: Raft, clock: Clock, send_now: Callable[[Sequence[Message]], object]) -> None:
        self.began_ns = 0  # when the current entry began
        # When the current entry began or a message was last sent; ``NEVER_NS`` between entries.
        self.since_ns = NEVER_NS
        self.failure: Exception | None = None  # the caller must raise this after the entry
        self._raft, self._clock, self._send_now = raft, clock, send_now

    def handler_is_running(self) -> None:
        """Send heartbeats if they are due, however long the entry has taken. The caller limits the handler's time."""
        self.began_ns = self._clock.monotonic_ns()
        self.progressed()

    def progressed(self) -> None:
        """Send heartbeats (on a leader) or a heartbeat reply (on a follower), if they are due.

        This method is called from within a plugin's handler, so it stores any exception in ``failure``. Raising the
        exception would make the running command fail on this replica only, and the replicas would diverge.
        """
        now_ns = self._clock.monotonic_ns()
        if now_ns - self.since_ns < BATCH_NS or now_ns - self.began_ns > LONGEST_NS or not has_spare_stack():
            return
        self.since_ns = now_ns
        try:
            self._send_now(self._raft.signs_of_life())
        except Exception as error:
            self.since_ns, self.failure = NEVER_NS, error
