"""Collects the observations from which ``causes.py`` explains a loss or a long wait."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import trio

from tauraft.client.causes import Cause, Contact, explain_expiry, explain_timeout, stalled_ns
from tauraft.client.waiters import NEVER
from tauraft.engine.stalls import Stall
from tauraft.limits import SECOND_NS
from tauraft.protocol import Link
from tauraft.transport.transport import CONNECT_TIMEOUT_S, LimitReached

# A running node asks for a keepalive three times per TTL, even without a leader. This fraction of the TTL is longer.
SILENCE: Final = 0.35
SILENT_GREETING_S: Final = CONNECT_TIMEOUT_S * 0.9
# A limit explains failures for this long, because the attempts in between may reach a member that is down.
LIMIT_NS: Final = 10 * SECOND_NS


class Evidence:
    """What one session has observed. The engine writes it, and any thread may read it."""

    def __init__(self, clock: Callable[[], int], ttl_ns: int, stalls: Callable[[], Sequence[Stall]]) -> None:
        self.node = ""
        self.asked_ns = NEVER  # when the first keepalive since the node's last message was sent
        self.is_leaderless = False
        self.detour_member = ""  # the member that serves the session in place of this host's node
        self._clock, self._ttl_ns, self._stalls = clock, ttl_ns, stalls
        self._limit = "", 0

    @property
    def limit(self) -> str:
        """The limit on connections that has recently kept this session from getting a link, or an empty string."""
        text, until_ns = self._limit
        return text if text and self._clock() < until_ns else ""

    def turned_away(self, error: LimitReached) -> None:
        self._limit = str(error), self._clock() + LIMIT_NS

    def link_up(self, link: Link) -> None:
        self._limit = "", 0
        self.asked_ns, self.detour_member = NEVER, getattr(link, "detour_member", "")
        if link.is_local:
            self.node = "the node in this process"
        elif pid := getattr(link, "peer_pid", 0):
            self.node = f"the node in process {pid} on this host"
        else:
            self.node = f"the node {self.detour_member or link.peer_id}"

    def link_down(self) -> None:
        self.node = self.detour_member = ""

    def contact(self, reason: str) -> Contact:
        now_ns, asked_ns = self._clock(), self.asked_ns
        # An answer may have arrived while this process was stalled, so that time does not count.
        is_silent = now_ns - asked_ns - stalled_ns(self._stalls(), asked_ns, now_ns) > self._ttl_ns * SILENCE
        return Contact(self.node, is_silent, self.is_leaderless, self.limit or reason)

    def why_unanswered(self, contact: Contact) -> str:
        return explain_timeout(self._clock(), self._stalls(), contact)

    def why_expired(self, deadline_ns: int, ttl_ns: int, option: str, due_ns: int, contact: Contact | None) -> Cause:
        """Explain an expiry. ``due_ns`` is the time of the next renewal, which proves a stall if it has passed."""
        overdue = [Stall(due_ns, self._clock())] if due_ns < deadline_ns else []
        return explain_expiry(deadline_ns, ttl_ns, option, [*self._stalls(), *overdue], contact)


class Greetings:
    """Remembers whether this host's node was full or silent at the last connection. ``explain()`` describes silence."""

    def __init__(self, explain: Callable[[], str]) -> None:
        self.reason = ""
        self._explain = explain

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Observe the ``with`` block, which connects to the node and waits for its greeting."""
        began_s = trio.current_time()
        try:
            yield
        except (Exception, trio.Cancelled) as error:
            if isinstance(error, LimitReached):
                self.reason = str(error)
            elif trio.current_time() - began_s >= SILENT_GREETING_S:
                self.reason = self._explain()
            elif isinstance(error.__cause__, BlockingIOError):
                # Earlier attempts have filled the backlog of a silent node, so further ones fail at once.
                self.reason = self.reason or self._explain()
            elif not isinstance(error, trio.Cancelled):
                self.reason = ""
            raise
        self.reason = ""
