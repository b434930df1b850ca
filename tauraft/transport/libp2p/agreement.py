"""Agrees on the keys of a new connection, inside the Noise session that has just authenticated both peers.

Each side chooses a random *sending key* for its own traffic, and sends it to the other. The exchange also carries the
three handshake messages of ``secure_frames`` (greeting, answer, confirmation), which check the shared key::

    dialler  -> listener   a socket flag, the dialler's sending key, the ``secure_frames`` greeting
    listener -> dialler    a socket flag, the listener's sending key, the answer to the greeting
    dialler  -> listener   the confirmation, which is empty if no shared key is in use

A side sets the socket flag if it has direct access to the connection's socket. If both sides do, later traffic bypasses
the Noise session and is written straight to the socket.

Each side then encrypts with a key derived from its sending key and, if there is one, the shared key
(``encryption_key``). A peer without the shared key learns nothing, and both sides report the mismatch. Every connection
has fresh keys, so traffic recorded on one connection is invalid on any other.

``carrier.py`` defines the contents of the encrypted records.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

import trio

from tauraft.errors import WrongKey
from tauraft.keys import KEY_BYTES, Rank
from tauraft.records import dataclass
from tauraft.transport.libp2p.handshake import NoiseSession
from tauraft.transport.libp2p.negotiation import read_exactly
from tauraft.transport.secure_frames import (
    NONCE_BYTES,
    BrokenRecord,
    DirectionKeys,
    Initiator,
    KeyRing,
    RecordOpener,
    RecordSealer,
    Responder,
    StreamContext,
    mix,
)
from tauraft.transport.transport import TransportError

MUXER_PREFIX: Final = "/tauraft/mux/"
_HEAD_BYTES: Final = 1 + KEY_BYTES


def muxer_of(protocol: int) -> str:
    """Return the name under which libp2p negotiates version ``protocol`` of tauraft's stream multiplexer.

    The name is also an input when a connection's encryption keys are derived.
    """
    return f"{MUXER_PREFIX}{protocol}"


@dataclass(frozen=True, slots=True)
class Agreed:
    protocol: int  # the newest version that both sides support
    sealer: RecordSealer
    opener: RecordOpener
    by_socket: bool  # both sides can use their sockets directly; otherwise records go through the Noise session
    round_trip_s: float  # measured during the agreement, including the peer's processing time
    peer_rank: Rank  # the rank that the peer has proven
    key_name: str  # the name of the common shared key, or empty if none is in use


async def agree(session: NoiseSession, protocol: int, ring: KeyRing | None, *, has_socket: bool) -> Agreed:
    """Agree on a connection's keys over ``session``.

    Raises ``WrongKey``, ``BrokenRecord``, or any error of the session.
    """
    ours, theirs = session.local_peer, session.remote_peer
    key = os.urandom(KEY_BYTES)
    head = bytes([has_socket]) + key
    if session.is_initiator:
        peer_rank = Rank.MEMBER  # only members are dialled, and the handshake proves their rank
        initiator = Initiator(ring, StreamContext(muxer_of(protocol), "", ours, theirs), os.urandom(NONCE_BYTES))
        began_s = trio.current_time()
        await _write_part(session, head + initiator.hello())
        answer = await _read_part(session)
        round_trip_s = trio.current_time() - began_s
        try:
            confirmation, keys = initiator.confirm(answer[_HEAD_BYTES:])
        except WrongKey:
            with suppress(TransportError):  # the peer may have noticed the mismatch too, and disconnected
                await _write_part(session, initiator.refuse())
            raise
        await _write_part(session, confirmation)
    else:
        responder = Responder(ring, StreamContext(muxer_of(protocol), "", theirs, ours), os.urandom(NONCE_BYTES))
        answer = await _read_part(session)
        began_s = trio.current_time()
        await _write_part(session, head + responder.answer(answer[_HEAD_BYTES:]))
        responder.check_mode()
        confirmation = await _read_part(session)
        round_trip_s = trio.current_time() - began_s
        keys = DirectionKeys() if ring is None else responder.finish(confirmation)
        peer_rank = responder.rank
    return Agreed(
        protocol,
        RecordSealer(mix(key, keys.send)),
        RecordOpener(mix(answer[1:_HEAD_BYTES], keys.receive)),
        by_socket=has_socket and answer[0] == 1,
        round_trip_s=round_trip_s,
        peer_rank=peer_rank,
        key_name=keys.name,
    )


async def _write_part(session: NoiseSession, part: bytes) -> None:
    await session.write(len(part).to_bytes(2, "big") + part)


async def _read_part(session: NoiseSession) -> bytes:
    size = await read_exactly(session, 2)
    part = None if size is None else await read_exactly(session, int.from_bytes(size, "big"))
    if part is None:
        raise BrokenRecord("the peer closed the connection during the key agreement")
    return part
