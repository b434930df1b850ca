"""The framing on the local socket: a four-byte header followed by the payload.

The first byte of the header is the frame's kind, and the other three are its length, which is checked before anything
is allocated. Data frames carry the messages of the transport's user. Greeting frames carry the transport's own
handshake, and share the same byte stream so that all frames stay in order.

Reads and writes may split a frame anywhere, and ``FrameSplitter`` reassembles it. ``gather`` joins queued frames into
writes of at most ``WRITE_BYTES``, and splits a larger frame over several writes.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum
from typing import Final

from tauraft.limits import MAX_FRAME_BYTES

WRITE_BYTES: Final = 64 << 10
HEADER_BYTES: Final = 4
_MAX_CONTROL_BYTES: Final = 16 << 10


class Kind(IntEnum):
    DATA = 0
    HELLO = 3


class MalformedStream(Exception):
    """Raised when received bytes are not valid frames. The stream must not be used afterwards."""


def packed(frame: bytes, kind: Kind = Kind.DATA) -> bytes:
    return (kind << 24 | len(frame)).to_bytes(HEADER_BYTES, "big") + frame


def gather(waiting: deque[bytes]) -> bytes:
    """Remove at most ``WRITE_BYTES`` from the front of the queue, and return them joined for a single write."""
    taken: list[bytes] = []
    room = WRITE_BYTES
    while waiting:
        piece = waiting[0]
        if len(piece) <= room:
            taken.append(waiting.popleft())
            room -= len(piece)
            continue
        # Split only a frame that is too large for any write. Splitting others would cost a copy and gain nothing.
        if len(piece) > WRITE_BYTES and room:
            taken.append(piece[:room])
            waiting[0] = piece[room:]
        break
    return taken[0] if len(taken) == 1 else b"".join(taken)


class FrameSplitter:
    """Reassembles frames from a byte stream. Frames of any kind but DATA are collected in ``control``, in order."""

    def __init__(self, max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
        self.control: list[tuple[int, bytes]] = []
        self._max_frame_bytes = max_frame_bytes
        self._rest = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the data frames that are now complete. Raises ``MalformedStream``."""
        if not self._rest:
            frames, end = self._split(data)
            if end < len(data):
                self._rest += memoryview(data)[end:]
            return frames
        self._rest += data
        if len(self._rest) < HEADER_BYTES or len(self._rest) < HEADER_BYTES + self._length(self._rest, 0):
            return []
        whole = bytes(self._rest)
        frames, end = self._split(whole)
        del self._rest[:end]
        return frames

    def _split(self, data: bytes) -> tuple[list[bytes], int]:
        frames: list[bytes] = []
        position, size = 0, len(data)
        while size - position >= HEADER_BYTES:
            start = position + HEADER_BYTES
            end = start + self._length(data, position)
            if end > size:
                break
            kind = data[position]
            if kind == Kind.DATA:
                frames.append(data[start:end])
            else:
                self.control.append((kind, data[start:end]))
            position = end
        return frames, position

    def _length(self, data: bytes | bytearray, position: int) -> int:
        kind = data[position]
        length = int.from_bytes(data[position + 1 : position + HEADER_BYTES], "big")
        if length > (self._max_frame_bytes if kind == Kind.DATA else _MAX_CONTROL_BYTES):
            raise MalformedStream(
                f"a frame of kind {kind} declares a length of {length} bytes, which exceeds the limit"
            )
        return length
