"""Negotiates the protocol of a connection or stream with multistream-select, libp2p's standard mechanism.

The side that opened the connection or stream proposes a protocol, and may continue without waiting for the answer. The
other side echoes the protocol to accept it, or answers ``na``. Each line begins with its length, which takes at most
two bytes here, and ends with a newline.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

_GREETING: Final = "/multistream/1.0.0"
_REFUSED: Final = "na"
# No legitimate peer has more protocols to propose. The limit is needed because a peer can send a proposal in two bytes,
# and answering it costs this node far more.
_MAX_PROPOSALS: Final = 8


class Bytes(Protocol):
    """A byte stream on which a protocol can be negotiated: a TCP connection, a Noise session or a multiplexed
    stream.
    """

    async def read(self, n: int) -> bytes:
        """Read between 1 and ``n`` bytes, or return b"" if the stream has ended."""

    async def write(self, data: bytes) -> None: ...


class NoAgreement(Exception):
    """Raised when protocol negotiation fails.

    The peer sent invalid data, disconnected, or does not support the proposed protocol.
    """


async def propose(way: Bytes, protocol: str) -> None:
    await way.write(_line(_GREETING) + _line(protocol))


async def is_accepted(way: Bytes, protocol: str) -> bool:
    """Read the peer's answer to ``propose``, and return whether it accepted ``protocol``."""
    await _read_greeting(way)
    return await _read_line(way) == protocol


async def read_proposal(way: Bytes) -> str:
    """Exchange greetings and return the protocol that the peer proposes. The caller must then call ``answer``."""
    await way.write(_line(_GREETING))
    await _read_greeting(way)
    return await _read_line(way)


async def answer(way: Bytes, text: str) -> None:
    await way.write(_line(text))


async def accept(way: Bytes, is_spoken: Callable[[str], bool]) -> str:
    """Accept and return the first proposed protocol for which ``is_spoken`` returns True."""
    proposed = await read_proposal(way)
    refused = 0
    while not is_spoken(proposed):
        refused += 1
        if refused == _MAX_PROPOSALS:
            raise NoAgreement(f"this node supports none of the {refused} protocols that the peer proposed")
        await answer(way, _REFUSED)
        proposed = await _read_line(way)
    await answer(way, proposed)
    return proposed


async def _read_greeting(way: Bytes) -> None:
    if await _read_line(way) != _GREETING:
        raise NoAgreement("the peer did not begin with libp2p's multistream-select greeting")


def _line(text: str) -> bytes:
    data = text.encode() + b"\n"
    size = len(data)
    return (bytes([size]) if size < 0x80 else bytes([size & 0x7F | 0x80, size >> 7])) + data


async def _read_line(way: Bytes) -> str:
    (size,) = await _read(way, 1)
    if size & 0x80:
        (more,) = await _read(way, 1)
        if more & 0x80:
            raise NoAgreement("the peer sent a protocol name that is too long")
        size = size & 0x7F | more << 7
    line = await _read(way, size)
    if not line.endswith(b"\n"):
        raise NoAgreement("the peer sent a protocol negotiation message that does not end with a newline")
    return line[:-1].decode(errors="replace")


async def _read(way: Bytes, size: int) -> bytes:
    data = await read_exactly(way, size)
    if data is None:
        raise NoAgreement("the peer closed the stream during protocol negotiation")
    return data


async def read_exactly(way: Bytes, size: int) -> bytes | None:
    """Read ``size`` bytes, or return None if the stream ends first."""
    data = b""
    while len(data) < size:
        more = await way.read(size - len(data))
        if not more:
            return None
        data += more
    return data
