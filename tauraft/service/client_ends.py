"""The service's ends of clients' links: within this process, or over a stream.

In:  messages for the client; the reason when the link is to be closed.
Out: the client's messages, to ``Host``.

If a client does not read, its end holds messages back for a while, and then closes the link.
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
    """What a local end reports to: the service."""

    peer_id: str

    def receive(self, end: LocalEnd, message: ToReplica) -> None: ...

    def forget(self, end: ClientEnd) -> object: ...


class ClientEnd(Protocol):
    """A link as the service sees it."""

    hello: Hello  # before the client has said it: one that every release understands
    peer_id: str
    rank: Rank
    presence: str  # the presence of the client's process, if it runs on this host
    sessions: set[int]
    calls: int
    is_greeted: bool
    is_closed: bool
    is_of_host: bool  # the client is on this host and can use no other replica

    def deliver(self, message: ToClient, *, is_followed: bool = False) -> None:
        """``is_followed``: another one is delivered to the same client at once."""

    def postpone(self, serve: Callable[[], object], size: int) -> bool:
        """Call ``serve`` as soon as there is room for its answer. False: too many queries wait for that."""

    def fail(self, why: str) -> None:
        """Close the link: its client broke the protocol, or reads too slowly."""

    def turn_away(self, why: str) -> None:
        """Close the link without a fault of the client, which may use another replica. The client is told why; nothing is logged, because
        it may come back often.
        """


class LocalEnd:
    """The service's end of a link inside the process."""

    def __init__(self, host: Host, user: LinkUser, peer_id: str, presence: str) -> None:
        self.hello = Hello(PROTOCOLS[-1], "", "", 0)
        self.peer_id, self.rank = peer_id, Rank.MEMBER
        self.presence = presence
        self.sessions: set[int] = set()
        self.calls = 0
        self.is_greeted = False
        self.is_closed = False
        self.is_of_host = True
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

    def __init__(self, end: LocalEnd) -> None:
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


class StreamEnd:
    """The service's end of a link over a stream.

    The stream's queue is bounded, and a client may ask for more at once than fits. The rest is held, and sent as the client reads on. A
    client that reads nothing for ``READING_TIMEOUT_S`` is disconnected.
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
        self.calls = 0
        self.is_greeted = False
        self.is_closed = False
        self.is_of_host = stream.is_local
        self.scope = trio.CancelScope()
        self._stream = stream
        self._start = start
        self._peer_log = peer_log
        self._held: deque[ToClient] = deque()
        self._refused = b""  # the first held message, encoded
        self._postponed: deque[tuple[Callable[[], object], int]] = deque()
        self._postponed_bytes = 0
        self._is_sending = False
        self._sent_bytes = 0  # in this slice

    def slice_begins(self) -> None:
        """Others have had their turn. Small queries may have large answers, and making these takes time too."""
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
        """If the client has to read first, or was given much in this slice, call ``serve`` later. False: too many queries wait for that."""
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
        """False: there is no room for the message now."""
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
                self.fail("it does not read its answers")
                return
            if self._held or not self._stream.has_room:
                await trio.sleep(HELD_PAUSE_S)
                before_bytes, waiting_bytes = waiting_bytes, self._stream.waiting_bytes
                timeout_s = READING_TIMEOUT_S if waiting_bytes < before_bytes else timeout_s - HELD_PAUSE_S
            else:  # only others had to have their turn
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
                serve()  # if there is no room for its answer, that is held and sent by this loop
                await self._end_full_slice()
        self._is_sending = False

    def turn_away(self, why: str) -> None:
        self.deliver(not_served(why))
        self.is_closed = True
        self.scope.cancel()

    def fail(self, why: str) -> None:
        if not self.is_closed:
            self._peer_log.warning("the link of %s is closed: %s", self.peer_id or "a local client", why)
        self.is_closed = True
        self.scope.cancel()


def not_served(why: str) -> Failed:
    """Tells a client why its whole session is not served at present. The client goes on asking."""
    return Failed(0, 0, 0, errors.encode(errors.NoLeader(why)))
