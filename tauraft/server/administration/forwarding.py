"""Sends an administrative request to another member, usually the leader, and returns the answer. There are no retries.

The request uses the namespace's command stream, as a client's does. A forwarded request is marked as such. Otherwise
two replicas could pass it back and forth, if each believes that the other is the leader. The request also carries the
original caller and its rank, because the leader authorizes it again. If the stream breaks after the request was sent,
the result is ``Unavailable`` with the outcome unknown.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Any, Final

import msgpack
import trio

from tauraft import errors
from tauraft.protocol import (
    FORWARDED,
    Call,
    Failed,
    Hello,
    MalformedFrame,
    Response,
    decode_to_client,
    encode,
)
from tauraft.server.replica import LeaderInfo
from tauraft.transport.transport import (
    CONNECT_TIMEOUT_S,
    MessageStream,
    PeerUnreachable,
    StreamClosed,
    Transport,
    TransportError,
    protocol_of,
)

TIMEOUT_S: Final = 15.0
CONNECT_ATTEMPTS: Final = 3
# What ``ask_member`` raises if the member cannot be reached, does not answer, or answers with an error.
NO_ANSWER: Final = (errors.TauraftError, TransportError, MalformedFrame, TimeoutError)


async def forward_call(
    transport: Transport, namespace: str, leader: LeaderInfo, method: str, arguments: Mapping[str, Any]
) -> Any:
    """Forward a request to the leader, and return its answer or raise its error.

    Raises ``NoLeader`` if the leader is unreachable, and ``Unavailable`` if it does not answer.
    """
    try:
        with trio.fail_after(TIMEOUT_S):
            return await ask_member(transport, namespace, leader, method, {**arguments, FORWARDED: True})
    except PeerUnreachable as error:
        raise errors.NoLeader(f"the member {leader.peer_id} cannot be reached ({error}); nothing was done") from error
    except (StreamClosed, MalformedFrame, trio.TooSlowError, TimeoutError) as error:
        raise errors.Unavailable(
            f"the member {leader.peer_id} did not answer the request {method}, which may have taken effect: check "
            "`tauraft status` before you repeat it",
            outcome="unknown",
        ) from error


async def ask_member(
    transport: Transport, namespace: str, member: LeaderInfo, method: str, arguments: Mapping[str, Any]
) -> Any:
    """Send a request to a member, and return its answer or raise its error.

    Raises ``PeerUnreachable`` if the request was not sent. After ``StreamClosed`` or ``MalformedFrame``, the outcome is
    unknown.
    """
    stream = await _connect(transport, namespace, member)
    try:
        stream.send(encode(Hello(protocol_of(stream), "", socket.gethostname(), os.getpid())))
        stream.send(encode(Call(1, method, arguments)))
        return await _answer(stream)
    finally:
        with trio.CancelScope(shield=True):
            await stream.aclose()


async def _connect(transport: Transport, namespace: str, member: LeaderInfo) -> MessageStream:
    """Open a stream to ``member``.

    If the attempt times out but the member is still connected, it is merely slow, so try again.
    """
    attempts = 0
    while True:
        began_s, attempts = trio.current_time(), attempts + 1
        try:
            return await transport.connect(namespace, peer_id=member.peer_id, addresses=member.addresses)
        except PeerUnreachable:
            has_timed_out = trio.current_time() >= began_s + CONNECT_TIMEOUT_S
            if attempts == CONNECT_ATTEMPTS or not has_timed_out or member.peer_id not in transport.connected_peers():
                raise


async def _answer(stream: MessageStream) -> Any:
    # A member without a leader first sends an error that says why it serves no sessions. It still answers the request
    # afterwards, so that error is raised only if the stream closes without an answer.
    refusal: errors.TauraftError | None = None
    while True:
        try:
            frames = await stream.receive()
        except StreamClosed:
            if refusal is not None:
                raise refusal from None
            raise
        for frame in frames:
            match decode_to_client(frame):
                case Response(_, _, data):
                    return msgpack.unpackb(data, use_list=False)
                case Failed(0, _, _, error):
                    refusal = errors.decode(error)
                case Failed(_, _, _, error):
                    raise errors.decode(error)
                case _:
                    pass  # ignore the notifications that every client receives
