"""The first words on a connection: who holds a shared key shows it before the handshake that costs both ends milliseconds.

    dialler  -> listener   KNOCK, greeting of ``secure_frames``
    listener -> dialler    size, its answer
    dialler  -> listener   confirmation, or as many zeros

So peers without a key are told from members and clients by one HMAC, and need not be served at the others' cost (SAFETY 42).  It gives nothing else: who
is who, and whether keys agree, is found out by Noise and on each stream, as where nobody knocked.  A peer that begins with libp2p's
own words (its first byte is no zero) is let in unauthenticated.
"""

from __future__ import annotations

import os
from typing import Final

from tauraft.errors import WrongKey
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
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
# Not bound to peers, whom nobody knows yet.
_CONTEXT: Final = StreamContext("/tauraft/knock/1", "", "", "")
_CONFIRMATION_BYTES: Final = 1 + TAG_BYTES


async def knock(stream: GuardedStream, ring: KeyRing) -> bool:
    """As the dialler. True: the other end holds one of these keys too."""
    initiator = Initiator(ring, _CONTEXT, os.urandom(NONCE_BYTES))
    await stream.write(KNOCK + initiator.hello())
    size = int.from_bytes(await stream.read_exactly(2), "big")
    try:
        confirmation, _ = initiator.confirm(await stream.read_exactly(size))
    except (WrongKey, BrokenRecord):
        confirmation = b""  # the first stream's greeting says what is wrong, to both
    await stream.write(confirmation.ljust(_CONFIRMATION_BYTES, b"\0"))
    return bool(confirmation)


async def has_key(stream: GuardedStream, ring: KeyRing | None) -> bool:
    """As the listener. What a peer without a knock began with is still to be read."""
    if not await stream.begins_with(KNOCK):
        return False
    responder = Responder(ring, _CONTEXT, os.urandom(NONCE_BYTES))
    answer = responder.answer(await stream.read_exactly(1 + NONCE_BYTES))
    await stream.write(len(answer).to_bytes(2, "big") + answer)
    confirmation = await stream.read_exactly(_CONFIRMATION_BYTES)
    try:
        responder.finish(confirmation)
    except WrongKey:
        return False
    return ring is not None
