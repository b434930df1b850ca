"""Runs the two sides of a handshake against each other in memory."""

from contextlib import suppress

import trio
import trio.testing

from tauraft.transport.libp2p.handshake_payload import BadHandshake

SEED, OTHER_SEED, STATIC_KEY = bytes(range(32)), bytes(32), b"s" * 32
MUXERS = ("/tauraft/mux/2", "/tauraft/mux/1")


class Pipe:
    """One end of an in-memory connection. ``alter`` may change each write, given its sequence number and its bytes."""

    def __init__(self, stream, alter=lambda number, data: data):
        self._stream, self._alter, self._written = stream, alter, 0

    async def read(self, n=None):
        return bytes(await self._stream.receive_some(n))

    async def write(self, data):
        self._written += 1
        with suppress(trio.BrokenResourceError):
            await self._stream.send_all(self._alter(self._written, bytes(data)))

    def get_remote_address(self):
        return None

    async def close(self):
        await self._stream.aclose()


async def both(dialler, listener, dialler_alters=lambda _, data: data, listener_alters=lambda _, data: data):
    """Run two sides against each other. Return their results, with None for a side that refused or timed out."""
    results = [None, None]

    async def side(place, function, pipe):
        with trio.move_on_after(10), suppress(BadHandshake):
            results[place] = await function(pipe)

    left, right = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(side, 0, dialler, Pipe(left, dialler_alters))
        nursery.start_soon(side, 1, listener, Pipe(right, listener_alters))
    return results
