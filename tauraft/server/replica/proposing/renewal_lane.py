"""The part of the proposal queue in which keepalives and the renewals of holds overtake other commands.

A late command only slows its caller down, but a late renewal costs a lock. Renewals therefore go first, and are never
throttled as heavy. Other commands keep a small share of the time, so that releases and operators still get through when
there are more renewals than the cluster can apply. ``proposals.py`` estimates the costs, and bounds the whole queue.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

from tauraft.limits import BATCH_NS, SHARED_NS
from tauraft.protocol.order import RENEWAL_NS
from tauraft.protocol.system import EndRest, KeepAlive, Rest
from tauraft.server.state_machine import Item

WEIGHT: Final = 8  # while both are waiting, renewals get this many times as much time as other commands
# Clients mark their own renewals. Whatever exceeds these limits is queued like any other command.
MAX_PER_SESSION: Final = 128
MAX_BYTES: Final = 32 << 10
# These all set a session's deadline, so they stay in order with each other.
_OF_SESSIONS: Final = (KeepAlive, Rest, EndRest)


def is_renewal(item: Item) -> bool:
    """Return whether a client has marked ``item`` as a renewal, and it is small enough to be treated as one."""
    return item.wait_ns == RENEWAL_NS and len(item.payload) <= MAX_BYTES


class RenewalLane:
    """Waiting renewals. Sessions take turns of equal time, and all keepalives count as session 0."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, deque[Item]] = OrderedDict()  # in round-robin order
        self._turn_ns = 0.0  # how much of its turn the first session has used
        self.owed_ns = 0.0  # how much time the waiting renewals get before they yield again

    def accepts(self, item: Item, free: int, free_bytes: int) -> bool:
        """Return whether ``item`` belongs in this lane, if that leaves ``free`` commands and ``free_bytes`` unused.

        A session may use at most half of what the others leave free. Its waiting renewals count with the largest size
        that they could have, so that their sizes need not be tracked.
        """
        if not item.session:
            return type(item.message) in _OF_SESSIONS and free >= 0 and free_bytes >= 0
        waiting = len(self.sessions.get(item.session, ()))
        return is_renewal(item) and waiting < MAX_PER_SESSION and waiting <= free and waiting * MAX_BYTES <= free_bytes

    def add(self, item: Item) -> None:
        self.sessions.setdefault(item.session, deque()).append(item)

    def peek(self) -> Item:
        return next(iter(self.sessions.values()))[0]

    def pop(self, cost_ns: float) -> Item:
        """Remove and return the next renewal."""
        session, queue = next(iter(self.sessions.items()))
        item = queue.popleft()
        self._turn_ns += cost_ns
        if not queue or self._turn_ns >= SHARED_NS:
            self._turn_ns = 0.0
            del self.sessions[session]
            if queue:
                self.sessions[session] = queue
        self.owed_ns = self.owed_ns - cost_ns if self.sessions else 0.0
        return item

    def note_yield(self, cost_ns: float) -> None:
        """Record that other commands with this estimated time went ahead of the waiting renewals."""
        # Renewals fill whole batches, so they may have exceeded their share by up to one batch.
        self.owed_ns = max(self.owed_ns, -BATCH_NS) + WEIGHT * cost_ns
