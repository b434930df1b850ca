"""Computes when to renew a session, and its local deadline, which is earlier than the cluster's (SAFETY 2, 17, 18).

Times are CLOCK_BOOTTIME in ns. The client counts the TTL from the moment it sent a renewal, because that is the
earliest time at which the cluster can have received it.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft.client.waiters import NEVER
from tauraft.limits import SECOND_NS


def margin_ns(ttl_ns: int) -> int:
    """Return the safety margin by which a client treats a lock with ``ttl_ns`` as expired before the cluster does.

    The margin covers a drift of 1 % in each of two clocks, and the 1 % by which the cluster's clock may run fast
    (SAFETY 18).
    """
    return max(ttl_ns * 3 // 100, SECOND_NS // 10)


class Renewals:
    """The deadline and the keepalives of one session."""

    def __init__(self, ttl_ns: int) -> None:
        self.ttl_ns = ttl_ns
        self.deadline_ns = NEVER  # The session is lost at this time unless it is renewed.
        self.due_ns = NEVER  # The next keepalive is sent at this time.
        self.unanswered: dict[int, int] = {}  # The send time of each unanswered keepalive, by serial number.
        self._serial = 0
        self._is_retrying = False  # A keepalive has fallen due since the last confirmation, and may not have been sent.

    def begin(self, opened_ns: int, now_ns: int) -> bool:
        """Set the first deadline of a new session. ``opened_ns`` is when the client first asked to open the session.

        Return False if the answer to that request came so late that ``now_ns`` is more than halfway from ``opened_ns``
        to the deadline. The first renewal might then come too late as well.
        """
        deadline_ns = opened_ns + self.ttl_ns - margin_ns(self.ttl_ns)
        if now_ns - opened_ns > deadline_ns - now_ns:
            return False
        self.deadline_ns = deadline_ns
        was_slow = now_ns - opened_ns > self.ttl_ns // 10
        self.due_ns = opened_ns + (self.ttl_ns // 10 if was_slow else self.ttl_ns // 2)
        return True

    def try_again_soon(self, now_ns: int) -> None:
        """Schedule an early retry, in case the keepalive that is being sent gets no answer."""
        self.due_ns = now_ns + self.ttl_ns // 6
        self._is_retrying = True

    def is_owed(self, now_ns: int) -> bool:
        """Return whether a keepalive is due or unconfirmed, so that a newly attached session must send one at once."""
        return self._is_retrying or bool(self.unanswered) or now_ns >= self.due_ns

    def sent(self, now_ns: int) -> int:
        """Record a keepalive, and return the serial number that identifies its answer."""
        self._serial += 1
        self.unanswered[self._serial] = now_ns
        return self._serial

    def answered(self, serial: int) -> None:
        sent_ns = self.unanswered[serial]
        for earlier in [one for one in self.unanswered if one <= serial]:
            del self.unanswered[earlier]
        self.deadline_ns = max(self.deadline_ns, sent_ns + self.ttl_ns - margin_ns(self.ttl_ns))
        self.due_ns = sent_ns + self.ttl_ns // 2
        self._is_retrying = False

    def stop(self) -> None:
        self.due_ns = NEVER


class UnansweredRenewals:
    """The commands in flight that renew holds with their own TTL. ``changed`` is called after each change."""

    def __init__(self, changed: Callable[[], object]) -> None:
        self.pending: list[tuple[int, int]] = []  # The send time and the shortest TTL of each command.
        self._changed = changed

    def add(self, sent_ns: int, ttl_ns: int) -> None:
        self.pending.append((sent_ns, ttl_ns))
        self._changed()

    def remove(self, sent_ns: int, ttl_ns: int) -> None:
        self.pending.remove((sent_ns, ttl_ns))
        self._changed()
