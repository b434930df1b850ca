"""Connects two carriers over loopback TCP, skipping the handshakes that normally come first."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from tauraft.keys import KEY_BYTES, Rank
from tauraft.protocol import PROTOCOLS
from tauraft.transport.libp2p.agreement import Agreed
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.libp2p.carrier_stream import CarrierStream
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.libp2p.muxer import Muxer
from tauraft.transport.secure_frames import REKEY_AFTER, RecordOpener, RecordSealer


class Session:
    """The part of a ``NoiseSession`` that a carrier still needs once it has taken over the socket."""

    remote_address = "127.0.0.1", 1

    def __init__(self, raw: GuardedStream, is_initiator: bool) -> None:
        self.raw, self.is_initiator = raw, is_initiator

    async def close(self) -> None:
        await self.raw.close()


class Linked:
    """Two connected carriers, of which ``left`` is the dialler. New incoming streams arrive on ``opened``."""

    def __init__(self, left: Carrier, right: Carrier, opened: trio.MemoryReceiveChannel[CarrierStream]) -> None:
        self.left, self.right, self.opened = left, right, opened

    async def open(self, first: bytes = b"first") -> tuple[CarrierStream, CarrierStream]:
        """Open a stream from left to right, send and receive ``first`` on it, and return both of its ends."""
        here = self.left.open_stream()
        here.send(first)
        self.left.flush()
        there = await self.opened.receive()
        assert await there.receive_one() == first
        return here, there


@asynccontextmanager
async def linked(
    *, rekey_after: int = REKEY_AFTER, round_trip_s: float = 0.0, both: Callable[[Muxer], object] = lambda muxer: None
) -> AsyncIterator[Linked]:
    listener = socket.create_server(("127.0.0.1", 0))
    dialled = socket.create_connection(listener.getsockname())
    accepted, _ = listener.accept()
    listener.close()
    keys = [os.urandom(KEY_BYTES) for _ in range(2)]
    carriers = []
    opens, opened = trio.open_memory_channel[CarrierStream](10_000)
    for number, sock in enumerate((dialled, accepted)):
        sock.setblocking(False)
        raw = GuardedStream(sock)
        agreed = Agreed(
            PROTOCOLS[0],
            RecordSealer(keys[number], rekey_after),
            RecordOpener(keys[1 - number], rekey_after),
            True,
            round_trip_s,
            Rank.MEMBER,
            "",
        )
        muxer = Muxer(None, opens.send_nowait, lambda peer_id, error: None)
        both(muxer)
        session: Any = Session(raw, is_initiator=number == 0)
        carriers.append(Carrier(session, "left" if number else "right", agreed, raw, muxer))
        muxer.has_begun(carriers[-1])
    async with trio.open_nursery() as nursery:
        for carrier in carriers:
            nursery.start_soon(carrier.run)
            nursery.start_soon(carrier._muxer.scheduler.run)
        try:
            yield Linked(*carriers, opened)
        finally:
            for carrier in carriers:
                carrier.end("the test is over")
            nursery.cancel_scope.cancel()
