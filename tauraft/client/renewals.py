"""Until when a session can be relied on, and when to renew it: earlier than the cluster would end it (SAFETY 2, 17, 18).

Times are CLOCK_BOOTTIME in ns. A renewal counts from its sending, because the cluster may have stamped it right then.
"""

from __future__ import annotations

from tauraft.client.waiters import NEVER
from tauraft.limits import SECOND_NS


def margin_ns(ttl_ns: int) -> int:
    """How much earlier than the cluster a holder considers a hold of ``ttl_ns`` expired: two clocks at 1 %, and the factor 1.01 of SAFETY
    18.
    """
    return max(ttl_ns * 3 // 100, SECOND_NS // 10)


class Renewals:
    """Of one session."""

    def __init__(self, ttl_ns: int) -> None:
        self.ttl_ns = ttl_ns
        self.deadline_ns = NEVER  # of the session
        self.due_ns = NEVER  # when to send the next one
        self.unanswered: dict[int, int] = {}  # by serial, when each was sent
        self._serial = 0

    def begin(self, opened_ns: int, now_ns: int) -> bool:
        """The request for the session was first sent at ``opened_ns``. False: the answer took more than half of the time, and the first renewal
        may come too late.
        """
        deadline_ns = opened_ns + self.ttl_ns - margin_ns(self.ttl_ns)
        if now_ns - opened_ns > deadline_ns - now_ns:
            return False
        self.deadline_ns = deadline_ns
        was_slow = now_ns - opened_ns > self.ttl_ns // 10
        self.due_ns = opened_ns + (self.ttl_ns // 10 if was_slow else self.ttl_ns // 2)
        return True

    def try_again_soon(self, now_ns: int) -> None:
        """Until the one that is sent now is answered, the next follows sooner than usual."""
        self.due_ns = now_ns + self.ttl_ns // 6

    def sent(self, now_ns: int) -> int:
        """Returns the serial by which its answer is known."""
        self._serial += 1
        self.unanswered[self._serial] = now_ns
        return self._serial

    def answered(self, serial: int) -> None:
        sent_ns = self.unanswered[serial]
        for earlier in [one for one in self.unanswered if one <= serial]:
            del self.unanswered[earlier]
        self.deadline_ns = max(self.deadline_ns, sent_ns + self.ttl_ns - margin_ns(self.ttl_ns))
        self.due_ns = sent_ns + self.ttl_ns // 2

    def stop(self) -> None:
        self.due_ns = NEVER
