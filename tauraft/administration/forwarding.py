"""Asks another member something, or forwards an administrative call to the leader, once, and brings back the answer.

It uses the namespace's command stream, as a client's call does. A call to the leader is marked as forwarded, so that two replicas that take each other
for the leader do not send it back and forth; and it says who asked for it, with which rank, because the leader decides that once more. If the stream
breaks after the call was sent, nobody knows whether it took effect:
``Unavailable`` with the outcome unknown.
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
from tauraft.replica import LeaderInfo
from tauraft.transport.transport import MessageStream, PeerUnreachable, StreamClosed, Transport, protocol_of

TIMEOUT_S: Final = 15.0


async def forward_call(
    transport: Transport, namespace: str, leader: LeaderInfo, method: str, arguments: Mapping[str, Any]
) -> Any:
    """Returns what the leader answers. Raises what it raises; ``NoLeader`` if it cannot be reached; ``Unavailable``."""
    try:
        with trio.fail_after(TIMEOUT_S):
            return await ask_member(transport, namespace, leader, method, {**arguments, FORWARDED: True})
    except PeerUnreachable as error:
        raise errors.NoLeader(f"the member {leader.peer_id} cannot be reached ({error}); nothing was done") from error
    except (StreamClosed, MalformedFrame, trio.TooSlowError, TimeoutError) as error:
        raise errors.Unavailable(
            f"the member {leader.peer_id} was asked for {method} and gave no answer; it may have been done: look at the "
            "members before asking again",
            outcome="unknown",
        ) from error


async def ask_member(
    transport: Transport, namespace: str, member: LeaderInfo, method: str, arguments: Mapping[str, Any]
) -> Any:
    """Returns what the member answers. Raises what it raises; ``PeerUnreachable`` if it was not asked; ``StreamClosed`` or
    ``MalformedFrame`` if nobody knows whether it did what it was asked for.
    """
    stream = await transport.connect(namespace, peer_id=member.peer_id, addresses=member.addresses)
    try:
        stream.send(encode(Hello(protocol_of(stream), "", socket.gethostname(), os.getpid())))
        stream.send(encode(Call(1, method, arguments)))
        return await _answer(stream)
    finally:
        with trio.CancelScope(shield=True):
            await stream.aclose()


async def _answer(stream: MessageStream) -> Any:
    # Without a leader a member says at once why it serves no sessions. It answers the call all the same, unless it closes the stream.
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
                    pass  # other messages that a client gets
