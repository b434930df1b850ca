"""Moves the session of a node's local client to another member while that node does not answer (SAFETY 97).

Such a move is a *detour*. This module only notices that a renewal is overdue, with a timer that each renewal postpones.
Two modules are imported when that timer first expires: ``route`` decides when to leave and to return, and ``links``
dials the other members. ``network`` opens the transport. See docs/internals/relaying.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from math import inf
from random import Random
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from tauraft.client.renewals import margin_ns
from tauraft.client.session import State
from tauraft.client.waiters import NEVER
from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.util.host_faults import ShortageLog
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.client.links.connector import Connector, Seen
    from tauraft.client.links.detour.route import DetourRoute
    from tauraft.transport.transport import Transport

# Opens a transport for dialling the given addresses. It yields None if the process has no member key for them.
OpenTransport: TypeAlias = "Callable[[Sequence[str], Random], AbstractAsyncContextManager[Transport | None]]"

# A node asks for a keepalive at least every 3.3 s, and a client sends one unasked after half of its TTL. A renewal is
# overdue a little after the earlier of the two.
OVERDUE_NS: Final = 4 * SECOND_NS
OVERDUE_TTL_PERCENT: Final = 55
# A hold is renewed after at most half of its TTL. That renewal, and then a ping, each get this fraction of the TTL.
ANSWERS_PER_TTL: Final = 20
LONGEST_PING_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class DetourConfig:
    """What a local client needs in order to reach the other members.

    ``presence`` returns the presence id of this process. ``seen`` is kept informed of the leader during a detour.
    """

    namespace: str
    open_transport: OpenTransport
    presence: Callable[[], str]
    seen: Seen | None = None


class Detour:
    """Starts a detour for the session of ``connector`` whenever a renewal is overdue, while ``run`` runs."""

    def __init__(self, connector: Connector, config: DetourConfig, clock: Callable[[], int], random: Random) -> None:
        self._connector, self._config, self._clock, self._random = connector, config, clock, random
        self._overdue_ns = NEVER
        self._sleep = trio.CancelScope()

    def reschedule(self) -> None:
        """Recompute when a renewal of the session or of a hold is overdue. Call this whenever that may have changed."""
        session, attempt = self._connector.session, self._connector.attempt
        if session.state is State.OPENING:
            pass  # The successor of a lost session stays overdue. A client that is starting waits for its own node.
        elif session.state in (State.OPEN, State.CLOSING) and session.deadline_ns != NEVER:
            renewed_ns = session.deadline_ns - session.ttl_ns + margin_ns(session.ttl_ns)
            self._overdue_ns = renewed_ns + min(OVERDUE_NS, session.ttl_ns * OVERDUE_TTL_PERCENT // 100)
            for sent_ns, ttl_ns in session.hold_renewals.pending:
                self._overdue_ns = min(self._overdue_ns, sent_ns + ttl_ns // ANSWERS_PER_TTL)
        else:
            self._overdue_ns = NEVER
        # A node names no members to a client in its own process, which would be frozen together with it.
        is_armed = attempt is not None and len(attempt.members) > 1 and self._overdue_ns != NEVER
        self._sleep.deadline = trio.current_time() + (self._overdue_ns - self._clock()) / 1e9 if is_armed else inf

    async def run(self) -> None:
        shortages = ShortageLog(get_logger("tauraft.client"), "prepare a connection to the other members")
        while True:
            with trio.CancelScope() as self._sleep:
                self.reschedule()
                await trio.sleep_forever()
            route = await shortages.retry(self._new_route, trio.sleep)
            await route.run()

    def _new_route(self) -> DetourRoute:
        from tauraft.client.links.detour.route import DetourRoute

        return DetourRoute(self._connector, self._config, self._random, self._is_overdue, self._answer_s)

    def _answer_s(self) -> float:
        """Return how long the node may take to answer a ping, which depends on the shortest TTL that is at stake."""
        session = self._connector.session
        shortest_ns = min([session.ttl_ns, *(ttl_ns for _, ttl_ns in session.hold_renewals.pending)])
        return min(LONGEST_PING_S, shortest_ns / ANSWERS_PER_TTL / 1e9)

    def _is_overdue(self) -> bool:
        return self._clock() >= self._overdue_ns
