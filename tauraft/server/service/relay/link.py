"""Forwards the messages of one client on this host to another member, and passes the replies back.

The other member sees an ordinary client with this node's peer id and member-level privileges. Processes on this host
have that same identity when they use the local member. They can therefore keep their sessions when relaying starts or
ends (SAFETY 34), and gain no extra rights.

Nothing is retried here. If the stream fails, the client's own connection is closed, and the client resends its requests
as it does after any reconnection (SAFETY 3, 5). ``relay.py`` decides which messages take this path.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from tauraft.limits import MAX_HELD_BYTES
from tauraft.protocol import Call, Failed, LeaderIs, Response, ToClient, ToReplica, Welcome, decode_to_client, encode
from tauraft.protocol.calls import SET_PRESENCE, is_idempotent
from tauraft.server.replica import ServedReplica
from tauraft.server.service.connections import ClientConnection
from tauraft.server.service.relay.calls import REQUEST
from tauraft.server.service.relay.route import CONNECTION_ERRORS
from tauraft.transport.transport import MessageStream, StreamClosed, StreamOverloaded, protocol_of

FULL_STREAM_PAUSE_S: Final = 0.02


class RelayedLink:
    """Forwards the messages of one local client (``end``) to another member.

    The connection to that member is opened when the first message must be relayed. A client that only asks for the
    local status therefore works even if no other member is reachable.
    """

    def __init__(
        self, end: ClientConnection, replica: ServedReplica, connect: Callable[[], Awaitable[MessageStream]]
    ) -> None:
        self._end, self._replica, self._connect = end, replica, connect
        self.calls_in_flight: set[int] = set()  # The unanswered calls that the client would not resend.
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._has_unsent = trio.Event()
        self._scope = trio.CancelScope()

    def send(self, message: ToReplica, *, opens: bool = True) -> None:
        """Queue a message for the other member. Unless it ``opens`` the connection, it waits for the next message."""
        if isinstance(message, Call) and not is_idempotent(message.method):
            self.calls_in_flight.add(message.request)
        frame = encode(message)
        self._unsent.append(frame)
        self._unsent_bytes += len(frame)
        if opens:
            self._has_unsent.set()
        if self._unsent_bytes > MAX_HELD_BYTES:
            self.close()

    def close(self) -> None:
        self._scope.cancel()

    async def run(self) -> None:
        """Relay until ``close`` is called or the stream ends, and then close the client's connection."""
        stream = None
        try:
            with self._scope, suppress(*CONNECTION_ERRORS):
                await self._has_unsent.wait()
                stream = await self._connect()
                await self._relay(stream)
            if not self._end.is_closed:
                self._end.turn_away("this member has lost its connection to the member to which it forwards requests")
        finally:
            if stream is not None:
                await stream.aclose()

    async def _relay(self, stream: MessageStream) -> None:
        stream.send(encode(replace(self._end.hello, version=protocol_of(stream))))
        if self._end.presence:
            stream.send(encode(Call(REQUEST, SET_PRESENCE, {"presence": self._end.presence})))
        is_welcomed = trio.Event()
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._send_all, stream, is_welcomed)
            with suppress(*CONNECTION_ERRORS):
                await self._receive_all(stream, is_welcomed)
            tasks.cancel_scope.cancel()

    async def _send_all(self, stream: MessageStream, is_welcomed: trio.Event) -> None:
        # Send no request before the peer has confirmed its cluster id. It may have joined another cluster, where these
        # requests must not take effect.
        await is_welcomed.wait()
        while True:
            await self._has_unsent.wait()
            self._has_unsent = trio.Event()
            while self._unsent:
                try:
                    (stream.send_later if len(self._unsent) > 1 else stream.send)(self._unsent[0])
                except StreamOverloaded:
                    await trio.sleep(FULL_STREAM_PAUSE_S)
                except StreamClosed, ValueError:
                    self.close()
                    return
                else:
                    self._unsent_bytes -= len(self._unsent.popleft())

    async def _receive_all(self, stream: MessageStream, is_welcomed: trio.Event) -> None:
        while True:
            for frame in await stream.receive():
                if self._scope.cancel_called:
                    return
                message = decode_to_client(frame)
                if not isinstance(message, Welcome):
                    self._deliver(message)
                elif message.cluster_id == self._replica.roster.cluster_id:
                    is_welcomed.set()  # do not forward this Welcome, because the client already has this node's
                else:
                    return
            # Read more only once the client has caught up, so that large answers queue at the other member, not here.
            has_capacity = trio.Event()
            if not self._end.postpone(has_capacity.set, 0):
                return
            await has_capacity.wait()

    def _deliver(self, message: ToClient) -> None:
        if isinstance(message, Response | Failed):
            self.calls_in_flight.discard(message.request)
            if message.request == REQUEST:
                return
        elif (
            isinstance(message, LeaderIs)
            and message.peer_id == self._replica.roster.peer_id
            and not self._replica.roster.is_leader
        ):
            message = LeaderIs("", ())  # the other member does not know yet that this member has stepped down
        self._end.deliver(message)
