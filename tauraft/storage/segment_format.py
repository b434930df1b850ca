"""The binary format of a log segment, and the classification of invalid frames (SAFETY 23).

A segment is a file of frames followed by zeros. Each sector ends in a non-zero byte, its *mark* (see ``marked_file``).
Offsets here do not count the marks. All numbers are little-endian::

    frame   = header (36) payload trailer (12)
    header  = "TRF\\x93" kind:u8 0:u8 0:u16 payload_length:u32 segment:u32 offset:u32 chain:u32 synced_up_to:u64 crc:u32
    trailer = crc:u32 payload_length:u32 "\\x9fEND"
    entry   = data_length:u32 index:u64 term:u64 kind:u8 crc:u32 data

The trailer's crc covers the header and the payload. In a frame's header, ``chain`` is the CRC32C of all earlier bytes
of the segment. It detects damage to earlier frames. It cannot tell two intact frames of the same length apart, because
a frame's own CRC cancels its content out of the running CRC. ``synced_up_to`` is a position
(``segment << 32 | offset``); everything before it was durable when this frame was written.

Each position of a segment is written once, over zeros. An invalid frame is classified as the first of these that
applies:

- *Corrupt*: the ``synced_up_to`` of a later frame shows that the invalid frame was once durable.
- *Torn*: a sector's mark or the frame's last byte is missing. The sync never returned, so the frame was never
  acknowledged and is dropped.
- *Suspect*: the frame was written completely, but its bytes have changed since. It may have been acknowledged.
"""

from __future__ import annotations

from enum import Enum, IntEnum
from struct import Struct

from crc32c import crc32c

from tauraft.records import dataclass
from tauraft.storage.marked_file import DATA_BYTES

FORMAT = 2

_HEADER = Struct("<4sBBHIIIIQ")
_CRC = Struct("<I")
_TRAILER = Struct("<II4s")
ENTRY_HEAD = Struct("<IQQB")
ENTRY_OVERHEAD = ENTRY_HEAD.size + _CRC.size
_HEADER_MAGIC = b"TRF\x93"
_TRAILER_MAGIC = b"\x9fEND"
HEADER_BYTES = _HEADER.size + _CRC.size
TRAILER_BYTES = _TRAILER.size
FRAME_OVERHEAD = HEADER_BYTES + TRAILER_BYTES

pack_crc = _CRC.pack
unpack_crc_from = _CRC.unpack_from


class FrameKind(IntEnum):
    SEGMENT = 1  # a segment's first frame: the format, the end of the previous segment, and the log's metadata
    APPEND = 2  # entries and an optional hard state
    STATE = 3  # the log's metadata after a truncation, reset or compaction
    INDEX = 4  # follows the end of a sealed segment, and lists the offsets of its entries


@dataclass(frozen=True, slots=True)
class Frame:
    kind: int
    start: int
    end: int
    payload_start: int
    payload_end: int
    chain: int
    synced_up_to: int


class Tail(Enum):
    """The state of a log segment after its last valid frame: empty, a torn write, or a complete but damaged frame."""

    CLEAN = "clean"
    TORN = "torn"
    SUSPECT = "suspect"


class LaterFrameClaims(Exception):
    """The segment is corrupt: a frame is invalid even though it had been synced to disk.

    The evidence for the sync is in a later frame, which starts at ``offset``.
    """

    def __init__(self, offset: int) -> None:
        super().__init__(offset)
        self.offset = offset


def position(segment: int, offset: int) -> int:
    return segment << 32 | offset


def encode_frame(
    kind: FrameKind, pieces: list[bytes], payload_length: int, segment: int, offset: int, chain: int, synced_up_to: int
) -> bytes:
    """Encode a frame whose payload is the concatenation of ``pieces``. The list ``pieces`` is modified."""
    head = _HEADER.pack(_HEADER_MAGIC, kind, 0, 0, payload_length, segment, offset, chain, synced_up_to)
    pieces.insert(0, head + pack_crc(crc32c(head)))
    body = b"".join(pieces)
    return body + _TRAILER.pack(crc32c(body), payload_length, _TRAILER_MAGIC)


def decode_header(data: bytes, start: int, segment: int) -> Frame | None:
    """Decode the frame header at offset ``start``, or return None if it is invalid. The payload is not checked."""
    if start + HEADER_BYTES > len(data):
        return None
    magic, kind, zero, reserved, length, its_segment, its_offset, chain, synced = _HEADER.unpack_from(data, start)
    if magic != _HEADER_MAGIC or its_segment != segment or its_offset != start or zero or reserved:
        return None
    payload_start = start + HEADER_BYTES
    if unpack_crc_from(data, payload_start - 4)[0] != crc32c(data[start : payload_start - 4]):
        return None
    payload_end = payload_start + length
    return Frame(kind, start, payload_end + TRAILER_BYTES, payload_start, payload_end, chain, synced)


def is_intact(data: bytes, frame: Frame) -> bool:
    """Return whether the payload and trailer of ``frame``, a result of ``decode_header``, pass their checksum."""
    if frame.end > len(data):
        return False
    crc, length, magic = _TRAILER.unpack_from(data, frame.payload_end)
    return bool(
        magic == _TRAILER_MAGIC
        and length == frame.payload_end - frame.payload_start
        and crc == crc32c(memoryview(data)[frame.start : frame.payload_end])
    )


def decode_frame(data: bytes, start: int, segment: int, chain: int) -> Frame | None:
    """Decode the frame at offset ``start``, or return None if it is invalid.

    ``chain`` is the CRC of all earlier bytes of the segment, and must match the one stored in the frame.
    """
    frame = decode_header(data, start, segment)
    return frame if frame is not None and frame.chain == chain and is_intact(data, frame) else None


def find_claim(data: bytes, start: int, segment: int, bad: int) -> int | None:
    """Search from offset ``start`` for a frame which records that the log was synced beyond position ``bad``.

    Return the frame's offset, or None if there is no such frame.
    """
    while (start := data.find(_HEADER_MAGIC, start)) >= 0:
        frame = decode_header(data, start, segment)
        if frame is not None and frame.synced_up_to > bad:
            return start
        start += 1
    return None


def judge_tail(data: bytes, marks: bytes, start: int, segment: int) -> Tail:
    """Classify the bytes from offset ``start``, the end of the last valid frame, as clean, torn or suspect.

    Raise ``LaterFrameClaims`` if a later frame proves that the segment is corrupt.
    """
    if not (data[start:].strip(b"\0") or marks[start // DATA_BYTES :].strip(b"\0")):
        return Tail.CLEAN
    frame = decode_header(data, start, segment)
    claim = find_claim(data, start + 1 if frame is None else frame.end, segment, position(segment, start))
    if claim is not None:
        raise LaterFrameClaims(claim)
    has_arrived = _has_header_arrived(data, marks, start) if frame is None else _has_arrived(data, marks, frame)
    return Tail.SUSPECT if has_arrived else Tail.TORN


def _has_arrived(data: bytes, marks: bytes, frame: Frame) -> bool:
    """Return whether every sector of the frame was written completely."""
    return (
        frame.end <= len(data)
        and 0 not in marks[frame.start // DATA_BYTES : frame.end // DATA_BYTES]
        and data[frame.end - 1] != 0
    )


def _has_header_arrived(data: bytes, marks: bytes, start: int) -> bool:
    """Return whether a frame with an invalid header appears to have been written completely.

    The frame's length is unknown, so it counts as complete if any data follows the header.
    """
    end = start + HEADER_BYTES
    first, last = start // DATA_BYTES, (end - 1) // DATA_BYTES
    behind = data[end : (last + 1) * DATA_BYTES] + marks[last : last + 1]
    return 0 not in marks[first:last] and behind.strip(b"\0") != b""
