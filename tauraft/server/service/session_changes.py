"""Tracks the requests to open and close sessions, each of which is proposed repeatedly until it has been applied.

This module validates a request to open a session, and tells the client the result. ``command_service`` decides when
that request may first be proposed, and attaches the sessions to connections.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from tauraft import errors
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import MAX_SESSION_TTL_S, MAX_SESSIONS, MIN_SESSION_TTL_S
from tauraft.protocol import Open, Opened, system
from tauraft.server.service.connections import ClientConnection, failure
from tauraft.server.service.fair_limit import FairLimit
from tauraft.server.service.pending_commands import RETRY_NS
from tauraft.server.state_machine import Item

NEVER: Final = 1 << 62
MAX_SESSIONS_OF_A_LINK: Final = 1024
MAX_OPENING: Final = 4_096


class Change:
    """A request to open or close a session. ``end`` is None if the service itself closes the session."""

    __slots__ = ("end", "item", "next_try_ns")

    def __init__(self, end: ClientConnection | None, command: Any) -> None:
        self.end = end
        self.item = system_item(command)
        self.next_try_ns = NEVER  # until the first proposal


class SessionChanges:
    """The sessions that one replica is opening or closing. Only this class changes ``opens`` and ``closes``.

    ``arrivals`` maps each open connection to a number, which is higher for newer connections. ``propose`` queues an
    item for the log, and schedules a call of ``sweep``.
    """

    def __init__(
        self, clock: Callable[[], int], arrivals: Mapping[ClientConnection, int], propose: Callable[[Item], object]
    ) -> None:
        self.opens: dict[bytes, Change] = {}  # by the client's nonce
        self.closes: dict[int, Change] = {}  # by session
        self._clock, self._arrivals, self._propose = clock, arrivals, propose
        self._nonces_of: dict[ClientConnection, dict[bytes, None]] = {}  # by connection: its keys in ``opens``
        self._limit = FairLimit(MAX_OPENING)

    # ---- opening ----

    def accept_open(self, end: ClientConnection, message: Open) -> Change | None:
        """Track a request to open a session, and return it for ``propose_open``. Return None if it is not accepted."""
        asked = self.opens.get(message.nonce)
        if asked is not None and asked.end is not None and self._arrivals[asked.end] >= self._arrivals[end]:
            return None  # the session is already being opened
        if not MIN_SESSION_TTL_S <= message.ttl_ns / 1e9 <= MAX_SESSION_TTL_S:
            wrong = errors.InvalidArgument(
                f"session_ttl must be from {MIN_SESSION_TTL_S:g} to {MAX_SESSION_TTL_S:g} s, got "
                f"{message.ttl_ns / 1e9:g} s; no session was opened",
                option="session_ttl",
            )
            _refuse_session(end, wrong)
            return None
        if len(end.sessions) >= MAX_SESSIONS_OF_A_LINK or not self._limit.try_acquire(end):
            end.fail("the client has opened too many sessions")
            return None
        self._stop_opening(message.nonce)  # the client has abandoned the connection of its earlier request
        hello = end.hello
        command = system.Open(
            message.nonce, message.secret_hash, message.ttl_ns, end.peer_id, hello.host, hello.pid, hello.label or None,
            end.presence, end.rank,
        )  # fmt: skip
        opening = self.opens[message.nonce] = Change(end, command)
        self._nonces_of.setdefault(end, {})[message.nonce] = None
        return opening

    def propose_open(self, nonce: bytes, opening: Change) -> None:
        if self.opens.get(nonce) is opening:  # its client is still waiting
            self._begin(opening)

    def opened(self, nonce: bytes, session: int, index: int) -> None:
        """Notify the client that the log entry at ``index`` has opened its session."""
        asker = self._stop_opening(nonce)
        if asker is not None:
            asker.deliver(Opened(nonce, session, index))

    def cluster_is_full(self, nonce: bytes) -> None:
        """Tell a client why its session was not opened. The request is repeated until other sessions have ended."""
        opening = self.opens.get(nonce)
        if opening is not None and opening.end is not None:
            full = errors.Overloaded(
                f"too many sessions: the cluster allows {MAX_SESSIONS}, and one peer or host may use at most "
                f"half of those that others leave free, so never more than {MAX_SESSIONS // 2}; this client waits "
                "until a session ends"
            )
            _refuse_session(opening.end, full)

    def refused(self, item: Item, error: errors.Refused) -> None:
        """Report that the replica has refused to propose ``item``, if it opens a session.

        The cause may be an older member that cannot read the command yet, so the request is retried later.
        """
        for opening in self.opens.values():
            if opening.item is item and opening.end is not None:
                _refuse_session(opening.end, error)

    def forget(self, end: ClientConnection) -> None:
        """Drop the requests to open a session that were sent over a connection that has closed."""
        for nonce in list(self._nonces_of.get(end, ())):
            self._stop_opening(nonce)

    def _stop_opening(self, nonce: bytes) -> ClientConnection | None:
        """Stop tracking the request to open a session, and return the connection that made it."""
        opening = self.opens.pop(nonce, None)
        if opening is None or opening.end is None:
            return None
        self._limit.release(opening.end)
        del self._nonces_of[opening.end][nonce]
        if not self._nonces_of[opening.end]:
            del self._nonces_of[opening.end]
        return opening.end

    # ---- closing ----

    def close(self, end: ClientConnection | None, session: int) -> None:
        """Propose to close a session. ``end`` is the connection that asks for it, if any."""
        closing = self.closes[session] = Change(end, system.Close(session))
        self._begin(closing)

    def close_once(self, session: int) -> None:
        """Propose to close a session, unless it is already being closed."""
        if session not in self.closes:
            self.close(None, session)

    def ended(self, session: int) -> ClientConnection | None:
        """Record that a session has ended, and return the connection that asked to close it, if any."""
        closing = self.closes.pop(session, None)
        return None if closing is None else closing.end

    def cancel_closes(self) -> None:
        self.closes.clear()

    # ---- proposing ----

    def sweep(self, now: int) -> list[Item]:
        """Return the requests that are overdue, which the caller must propose again."""
        due = [change for change in (*self.opens.values(), *self.closes.values()) if change.next_try_ns <= now]
        for change in due:
            change.next_try_ns = now + RETRY_NS
        return [change.item for change in due]

    def retry_all(self) -> list[Item]:
        """Return all requests that have been proposed before, which the caller must propose again."""
        return [change.item for change in (*self.closes.values(), *self.opens.values()) if change.next_try_ns != NEVER]

    def _begin(self, change: Change) -> None:
        change.next_try_ns = self._clock() + RETRY_NS
        self._propose(change.item)


def system_item(command: Any) -> Item:
    """Wrap one of tauraft's own commands, which belongs to no session, as an item of a log entry."""
    return Item(0, 0, 0, 0, encode_message(command))


def _refuse_session(end: ClientConnection, error: errors.TauraftError) -> None:
    end.deliver(failure(0, 0, 0, error=error))
