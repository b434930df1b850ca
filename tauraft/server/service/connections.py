"""The server side of client connections: ``LocalConnection`` within this process, ``StreamConnection`` over a stream.

These classes deliver the service's messages to a client, and close the connection when the service asks them to. If a
client stops reading, its messages are buffered for a while and then the connection is closed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import trio

from tauraft import errors
from tauraft.keys import Rank
from tauraft.limits import BYTES_A_SLICE, MAX_HELD_BYTES
from tauraft.protocol import PROTOCOLS, Failed, Hello, LinkUser, ToClient, ToReplica, encode
from tauraft.transport.peer_log import PeerLog
from tauraft.transport.transport import MessageStream, StreamClosed, StreamOverloaded

READING_TIMEOUT_S: Final = 10.0
HELD_PAUSE_S: Final = 0.02


class Host(Protocol):
    """The part of ``CommandService`` that an in-process connection calls."""

    peer_id: str

    def receive(self, end: LocalConnection, message: ToReplica) -> None: ...

    def forget(self, end: ClientConnection) -> object: ...


class ClientConnection(Protocol):
    """The interface through which the service talks to one client connection."""

    hello: Hello  # until the client sends Hello, a default that every tauraft version understands
    peer_id: str
    rank: Rank
    presence: str  # the presence id of the client's process (``storage.presence``), if it runs on this host
    sessions: set[int]
    differences: dict[tuple[str, str], str]  # by (fsm, tag): how the client's types differ (``type_checks``)
    calls: int
    is_greeted: bool
    is_closed: bool
    is_of_host: bool  # the client is on this host, and uses no other replica while this one answers
    acts_for_node: bool  # the client has taken the peer id of its own node, which does not answer (SAFETY 97)

    def deliver(self, message: ToClient, *, is_followed: bool = False) -> None:
        """Send a message to the client.

        Pass ``is_followed`` if another message follows immediately, so that both can be sent in one write.
        """

    def postpone(self, serve: Callable[[], object], size: int) -> bool:
        """Call ``serve`` once the connection has capacity for an answer.

        Return False if too many queries are queued.
        """

    def fail(self, why: str) -> None:
        """Close the connection because the client violated the protocol or reads too slowly."""

    def turn_away(self, why: str) -> None:
        """Close the connection because this replica cannot serve the client, which may use another replica.

        The client is told why. Nothing is logged, because the client may reconnect often.
        """


class LocalConnection:
    """The server side of a connection to a client in the same process."""

    def __init__(self, host: Host, user: LinkUser, peer_id: str, presence: str) -> None:
        self.hello = Hello(PROTOCOLS[-1], "", "", 0)
        self.peer_id, self.rank = peer_id, Rank.MEMBER
        self.presence = presence
        self.sessions: set[int] = set()
        self.differences: dict[tuple[str, str], str] = {}
        self.calls = 0
        self.is_greeted = False
        self.is_closed = False
        self.is_of_host = True
        self.acts_for_node = False
        self.host = host
        self.link = _LocalLink(self)
        self._user = user

    def deliver(self, message: ToClient, *, is_followed: bool = False) -> None:
        if not self.is_closed:
            self._user.received(message)

    def postpone(self, serve: Callable[[], object], size: int) -> bool:
        serve()
        return True

    def turn_away(self, why: str) -> None:
        self.deliver(not_served(why))
        self.fail(why)

    def fail(self, why: str) -> None:
        was_open = not self.is_closed
        self.host.forget(self)
        if was_open or why:
            self._user.link_closed(why)


class _LocalLink:
    is_local = is_of_host = True
    protocol = PROTOCOLS[0]

    def __init__(self, end: LocalConnection) -> None:
        self._end = end
        self._host = end.host

    @property
    def peer_id(self) -> str:
        return self._host.peer_id

    def send(self, message: ToReplica) -> None:
        if not self._end.is_closed:
            self._host.receive(self._end, message)

    send_later = send

    def close(self) -> None:
        self._host.forget(self._end)


class StreamConnection:
    """The server side of a connection to a client over a stream.

    The stream's send queue is bounded, and a client may request more data than fits in it. The excess is buffered and
    sent as the client reads. A client that reads nothing for ``READING_TIMEOUT_S`` is disconnected.
    """

    def __init__(
        self,
        stream: MessageStream,
        peer_id: str,
        presence: str,
        start: Callable[[Callable[[], Awaitable[object]]], object],
        peer_log: PeerLog,
    ) -> None:
        self.hello = Hello(PROTOCOLS[-1], "", "", 0)
        self.peer_id, self.rank = peer_id, stream.rank
        self.presence = presence
        self.sessions: set[int] = set()
        self.differences: dict[tuple[str, str], str] = {}
        self.calls = 0
        self.is_greeted = False
        self.is_closed = False
        self.is_of_host = stream.is_local
        self.acts_for_node = False
        self.scope = trio.CancelScope()
        self._stream = stream
        self._start = start
        self._peer_log = peer_log
        self._held: deque[ToClient] = deque()
        self._refused = b""  # the first buffered message, already encoded
        self._postponed: deque[tuple[Callable[[], object], int]] = deque()
        self._postponed_bytes = 0
        self._is_sending = False
        self._sent_bytes = 0  # bytes sent since other tasks last ran

    def slice_begins(self) -> None:
        """Reset the count of bytes sent since the service last yielded to the event loop.

        The service yields to the event loop whenever this count gets too high. It counts bytes rather than requests,
        because a small query can have a large answer, which takes time to produce.
        """
        self._sent_bytes = 0

    async def _end_full_slice(self) -> None:
        if self._sent_bytes >= BYTES_A_SLICE:
            await trio.lowlevel.checkpoint()
            self.slice_begins()

    def deliver(self, message: ToClient, *, is_followed: bool = False) -> None:
        if self.is_closed or (not self._held and self._has_sent(message, is_followed=is_followed)):
            return
        self._held.append(message)
        self._send_later()

    def postpone(self, serve: Callable[[], object], size: int) -> bool:
        """Call ``serve`` to answer a query, either now or once the connection has capacity.

        The call is queued if the client has not read its earlier answers. It is also queued once this connection has
        sent ``BYTES_A_SLICE`` bytes without letting other tasks run.

        Return False if too many queries are queued already.
        """
        if not self._held and not self._postponed and self._stream.has_room and self._sent_bytes < BYTES_A_SLICE:
            serve()
            return True
        if self._postponed_bytes + size > MAX_HELD_BYTES:
            return False
        self._postponed_bytes += size
        self._postponed.append((serve, size))
        self._send_later()
        return True

    def _has_sent(self, message: ToClient, *, is_followed: bool = False) -> bool:
        """Try to send a message. Return False if the stream's send queue is full."""
        frame, self._refused = self._refused or encode(message), b""
        try:
            if is_followed:
                self._stream.send_later(frame)
            else:
                self._stream.send(frame)
            self._sent_bytes += len(frame)
        except StreamClosed:
            self.is_closed = True
            self.scope.cancel()
        except StreamOverloaded:
            self._refused = frame
            return False
        return True

    def _send_later(self) -> None:
        if not self._is_sending:
            self._is_sending = True
            self._start(self._send_held)

    async def _send_held(self) -> None:
        timeout_s, waiting_bytes = READING_TIMEOUT_S, self._stream.waiting_bytes
        while (self._held or self._postponed) and not self.is_closed:
            if timeout_s <= 0:
                self.fail(f"it has not read its answers for {READING_TIMEOUT_S:g} s")
                return
            if self._held or not self._stream.has_room:
                await trio.sleep(HELD_PAUSE_S)
                before_bytes, waiting_bytes = waiting_bytes, self._stream.waiting_bytes
                timeout_s = READING_TIMEOUT_S if waiting_bytes < before_bytes else timeout_s - HELD_PAUSE_S
            else:  # nothing is blocked; just let other tasks run
                await trio.lowlevel.checkpoint()
                self.slice_begins()
            while self._held and not self.is_closed and self._has_sent(self._held[0]):
                self._held.popleft()
                timeout_s = READING_TIMEOUT_S
                await self._end_full_slice()
            while self._postponed and not self._held and self._stream.has_room and not self.is_closed:
                timeout_s = READING_TIMEOUT_S
                serve, size = self._postponed.popleft()
                self._postponed_bytes -= size
                serve()  # if its answer does not fit, this loop sends it later
                await self._end_full_slice()
        self._is_sending = False

    def turn_away(self, why: str) -> None:
        self.deliver(not_served(why))
        self.is_closed = True
        self.scope.cancel()

    def fail(self, why: str) -> None:
        if not self.is_closed:
            self._peer_log.warning("closed the connection of %s: %s", self.peer_id or "a local client", why)
        self.is_closed = True
        self.scope.cancel()


def failure(request: int, session: int, sequence: int, *, error: errors.TauraftError) -> Failed:
    """Build the message that reports ``error`` to a client, with all its attributes, such as ``retry_after``."""
    return Failed(request, session, sequence, errors.encode(error, with_details=True))


def not_served(why: str) -> Failed:
    """Build the message that tells a client why this replica cannot serve it at present. The client keeps retrying."""
    return Failed(0, 0, 0, errors.encode(errors.NoLeader(why)))
