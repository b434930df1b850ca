"""Lets a member close the sessions of its exited clients while it forwards their requests to another member.

The member that forwards the requests is the *relaying member*, and the member that receives them is the *target*. The
relaying member connects like an ordinary client.

Only the relaying member can tell that a client has exited. Each client process holds a file lock while it lives, and a
*presence id* names that lock (``storage.presence``). This module implements both sides of two calls to the target
(SAFETY 44):

- ``SET_PRESENCE`` sends the presence id of the client's process. The target stores it with the client's new sessions.
- ``HOST_SESSIONS`` closes the listed sessions, and returns the open sessions with their presence ids.

Both calls need a member key, and concern only sessions that the relaying member has opened for its own host.

A local client whose node does not answer makes a third call, ``ACT_FOR_NODE``, on a connection of its own. That
connection then counts as one that the node relays, except that it can make none of these calls (SAFETY 97).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import msgpack
import trio

from tauraft import errors
from tauraft.keys import Rank
from tauraft.protocol import (
    PROBE,
    PROBE_ANSWER,
    Call,
    Failed,
    Hello,
    MalformedFrame,
    Response,
    ToClient,
    ToReplica,
    Welcome,
    decode_to_client,
    encode,
)
from tauraft.protocol.calls import ACT_FOR_NODE, HOST_SESSIONS, SET_PRESENCE
from tauraft.server.service.connections import ClientConnection, failure
from tauraft.transport.transport import MessageStream, protocol_of

REQUEST: Final = (1 << 63) - 1  # the request id of these calls; clients count from 1, so they never reach it
MAX_PRESENCE_LENGTH: Final = 256
CLOSE_AT_ONCE: Final = 1_000
CLOSING_PAUSE_S: Final = 0.05


def answer_relay_call(
    end: ClientConnection,
    call: Call,
    presences: Callable[[str], Mapping[int, str]],
    close: Callable[[int], object],
    may_act_for: Callable[[str], bool],
) -> Response | Failed:
    """Answer one of ``RELAY_CALLS`` from a member that forwards its clients' requests to this one.

    ``presences(peer_id)`` returns the sessions of that member's host. It maps each session id to a *presence id*, which
    identifies the process that owns the session. ``close(session_id)`` closes a session. ``may_act_for(node)`` returns
    whether a connection may take that peer id.
    """
    if end.rank is not Rank.MEMBER or end.is_of_host or end.acts_for_node:
        refused = errors.Refused("not-authorized", f"only another member may call {call.method}; nothing changed")
        return failure(call.request, 0, 0, error=refused)
    match call.arguments:
        case {"presence": str(presence)} if call.method == SET_PRESENCE and len(presence) <= MAX_PRESENCE_LENGTH:
            end.presence = presence
            return Response(call.request, 0, msgpack.packb(None))
        case {"node": str(node), "presence": str(presence)} if (
            call.method == ACT_FOR_NODE and len(presence) <= MAX_PRESENCE_LENGTH
        ):
            if not may_act_for(node):
                refused = errors.Refused("not-authorized", "no client may act for that node here; nothing changed")
                return failure(call.request, 0, 0, error=refused)
            end.peer_id, end.presence, end.acts_for_node = node, presence, True
            return Response(call.request, 0, msgpack.packb(None))
        case {"close": [*sessions]} if call.method == HOST_SESSIONS and all(type(one) is int for one in sessions):
            own = presences(end.peer_id)
            for session in sessions:
                if session in own:
                    close(session)
            return Response(call.request, 0, msgpack.packb(list(own.items())))
    invalid = errors.InvalidCommand(f"the arguments of {call.method} are missing or malformed; nothing changed")
    return Failed(call.request, 0, 0, errors.encode(invalid))


class MemberCalls:
    """Makes calls to another member over ``stream``, one at a time.

    Every method may raise ``TransportError`` or ``MalformedFrame``.
    """

    def __init__(self, stream: MessageStream) -> None:
        self._stream = stream
        self._frames: deque[bytes] = deque()

    async def greet(self) -> Welcome:
        self._send(Hello(protocol_of(self._stream), "", "", 0))
        while not isinstance(message := await self._receive(), Welcome):
            pass
        return message

    async def probe(self) -> None:
        """Wait until the member has completed a linearizable read, which proves that it is up to date."""
        self._send(PROBE)
        while await self._receive() != PROBE_ANSWER:
            pass

    async def close_dead_sessions(self, has_ended: Callable[[str], bool]) -> bool:
        """Close the sessions of this host's processes that have exited, and wait until they are gone.

        The list of sessions comes from the remote member. Call ``probe`` first, which waits until that member is up to
        date, or the list may be incomplete.

        Return False if the remote member refuses the call.
        """
        dead: list[int] = []
        while (sessions := await self._host_sessions(dead)) is not None:
            if dead:
                await trio.sleep(CLOSING_PAUSE_S)
            ended = {presence for presence in set(sessions.values()) if has_ended(presence)}
            dead = [session for session, presence in sessions.items() if presence in ended][:CLOSE_AT_ONCE]
            if not dead:
                return True
        return False

    async def _host_sessions(self, close: list[int]) -> dict[int, str] | None:
        self._send(Call(REQUEST, HOST_SESSIONS, {"close": close}))
        while True:
            message = await self._receive()
            if isinstance(message, Failed) and message.request == REQUEST:
                return None
            if isinstance(message, Response):
                with suppress(ValueError, TypeError, msgpack.UnpackException):
                    return {int(session): str(presence) for session, presence in msgpack.unpackb(message.data)}
                raise MalformedFrame(f"expected (session id, presence id) pairs in the answer to {HOST_SESSIONS}")

    def _send(self, message: ToReplica) -> None:
        self._stream.send(encode(message))

    async def _receive(self) -> ToClient:
        if not self._frames:
            self._frames.extend(await self._stream.receive())
        return decode_to_client(self._frames.popleft())
