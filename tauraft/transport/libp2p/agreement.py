"""How the two ends of a new connection agree on its keys, inside the Noise session that has just proven who they are.

    dialler  -> listener   whether it can hand its socket over, the key of what it sends, greeting of ``secure_frames``
    listener -> dialler    the same of its own, answer to the greeting
    dialler  -> listener   confirmation; empty where no shared key is in use

From then on each direction has a key of its own, mixed from what its sender gave and, where there is one, the shared key
(``encryption_key``).  A peer that lacks it learns nothing and is told so, as is the other end.  Nothing of this is reused: each
connection has new keys, so what was recorded on one opens on no other.

Not here: what the records carry (``carrier.py``).
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any, Final

import trio

from tauraft.errors import WrongKey
from tauraft.keys import KEY_BYTES, Rank
from tauraft.records import dataclass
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

_HEAD_BYTES: Final = 1 + KEY_BYTES


def muxer_of(protocol: int) -> str:
    """Its name between nodes, to which the keys are bound."""
    return f"/tauraft/mux/{protocol}"


@dataclass(frozen=True, slots=True)
class Agreed:
    protocol: int  # the newest that both ends speak
    sealer: RecordSealer
    opener: RecordOpener
    by_socket: bool  # both ends can take their socket over; else the records go through the session
    round_trip_s: float  # as it was here, with the other end's work
    peer_rank: Rank  # that the other end has proven
    key_name: str  # of the shared key that both have; empty where none is in use


async def agree(session: Any, protocol: int, ring: KeyRing | None, *, has_socket: bool) -> Agreed:
    """``session``: the library's, after its handshake. Raises ``WrongKey`` or ``BrokenRecord``, or what the session does."""
    ours, theirs = str(session.get_local_peer()), str(session.get_remote_peer())
    key = os.urandom(KEY_BYTES)
    head = bytes([has_socket]) + key
    if session.is_initiator:
        peer_rank = Rank.MEMBER  # only members are dialled, and they prove it
        initiator = Initiator(ring, StreamContext(muxer_of(protocol), "", ours, theirs), os.urandom(NONCE_BYTES))
        began_s = trio.current_time()
        await _write_part(session, head + initiator.hello())
        answer = await _read_part(session)
        round_trip_s = trio.current_time() - began_s
        try:
            confirmation, keys = initiator.confirm(answer[_HEAD_BYTES:])
        except WrongKey:
            with suppress(TransportError):  # the other end may have found the same, and left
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


async def _write_part(session: Any, part: bytes) -> None:
    await session.write(len(part).to_bytes(2, "big") + part)


async def _read_part(session: Any) -> bytes:
    size = int.from_bytes(await session.read(2), "big")
    part = bytes(await session.read(size)) if size else b""
    if len(part) != size:
        raise BrokenRecord("the peer ended the connection before keys were agreed on")
    return part
