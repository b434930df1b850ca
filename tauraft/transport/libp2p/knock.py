"""The *knock*: a cheap check of the shared key that runs before the much more expensive Noise handshake.

It is the first exchange on a connection::

    dialler  -> listener   KNOCK, the ``secure_frames`` greeting
    listener -> dialler    a length, and the answer to the greeting
    dialler  -> listener   the confirmation, or zero bytes in its place if the keys do not match

The Noise handshake takes milliseconds, but the knock recognizes a member or client with one HMAC. Peers without a key
can thus be rate-limited without slowing down the peers that have one (SAFETY 42).

A successful knock only marks the peer as having a key, for the purpose of such limits. The peer's identity and the
encryption keys are established afterwards, by the Noise handshake and ``agreement.py``.

The dialler states the priority of its handshake in the first bytes of its nonce, which its proof covers.

A peer may also skip the knock and begin with libp2p's negotiation, whose first byte differs from that of ``KNOCK``.
Such a peer is treated as unauthenticated.
"""

from __future__ import annotations

import os
from typing import Final

from tauraft.errors import WrongKey
from tauraft.keys import Rank
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.libp2p.handshake_queue import Priority
from tauraft.transport.secure_frames import (
    NONCE_BYTES,
    TAG_BYTES,
    BrokenRecord,
    Initiator,
    KeyRing,
    Responder,
    StreamContext,
)

KNOCK: Final = b"\0tauraft knock 1\n"
# The context has no peer ids, because they are not known yet.
_CONTEXT: Final = StreamContext("/tauraft/knock/1", "", "", "")
_CONFIRMATION_BYTES: Final = 1 + TAG_BYTES
_MARKS: Final = {Priority.SPARE: b"is spare", Priority.CLIENT: b"", Priority.NODE: b"is node "}


async def knock(stream: GuardedStream, ring: KeyRing, priority: Priority) -> bool:
    """Prove to the listener that this side has one of the keys in ``ring``. The dialler calls this.

    Return whether the two sides have a key in common.
    """
    mark = _MARKS[priority]
    initiator = Initiator(ring, _CONTEXT, mark + os.urandom(NONCE_BYTES - len(mark)))
    await stream.write(KNOCK + initiator.hello())
    size = int.from_bytes(await stream.read_exactly(2), "big")
    try:
        confirmation, _ = initiator.confirm(await stream.read_exactly(size))
    except WrongKey, BrokenRecord:
        confirmation = b""  # the later key agreement reports the problem to both sides
    await stream.write(confirmation.ljust(_CONFIRMATION_BYTES, b"\0"))
    return bool(confirmation)


async def has_key(stream: GuardedStream, ring: KeyRing | None) -> bool:
    """Return whether the peer of an incoming connection has one of the keys in ``ring``.

    A peer shows this by opening with ``KNOCK`` and completing a short challenge. If it opens with anything else, the
    result is False and its bytes remain unread.
    """
    return await stream.begins_with(KNOCK) and await answer_knock(stream, ring)


async def answer_knock(stream: GuardedStream, ring: KeyRing | None) -> bool:
    """Finish the shared-key check on an incoming connection whose opening bytes (``KNOCK``) have been read."""
    responder = Responder(ring, _CONTEXT, os.urandom(NONCE_BYTES))
    hello = await stream.read_exactly(1 + NONCE_BYTES)
    answer = responder.answer(hello)
    await stream.write(len(answer).to_bytes(2, "big") + answer)
    confirmation = await stream.read_exactly(_CONFIRMATION_BYTES)
    try:
        responder.finish(confirmation)
    except WrongKey:
        return False
    if ring is None:
        return False
    if hello.startswith(_MARKS[Priority.SPARE], 1):
        stream.priority = Priority.SPARE
    elif hello.startswith(_MARKS[Priority.NODE], 1) and responder.rank is Rank.MEMBER:
        stream.priority = Priority.NODE
    return True
