"""Reads and writes plain msgpack within limits. The codecs of typed values are built on this module."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgpack

from tauraft.limits import MAX_ELEMENTS, MAX_ENCODED_BYTES

INT_MIN: Final = -(1 << 63)
INT_MAX: Final = (1 << 63) - 1


class CodecError(ValueError):
    """Raised when bytes do not encode a value of the expected type."""


_packers: Final[list[Callable[[Any], bytes]]] = []  # idle packers, which any thread may take and reuse
# A packer is discarded after it has packed a larger value, because it would keep its large buffer.
_PACKER_BYTES: Final = 256 << 10


def pack_bytes(value: Any) -> bytes:
    """Encode a value like ``msgpack.packb``, but reuse a packer, because creating one takes most of the time."""
    try:
        pack = _packers.pop()
    except IndexError:
        pack = msgpack.Packer().pack
    data = pack(value)
    if len(data) <= _PACKER_BYTES:
        _packers.append(pack)
    return data


def is_same(one: Any, other: Any) -> bool:
    """Check whether two packed values are equal. Unlike ``==``, this treats NaN as equal to itself."""
    return bool(one == other) or pack_bytes(one) == pack_bytes(other)


def unpack_bytes(data: bytes) -> Any:
    """Decode msgpack that has no extension types and is within the size limit. Raises ``CodecError``."""
    if len(data) > MAX_ENCODED_BYTES:
        raise CodecError(f"a value of {len(data)} bytes: the limit is {MAX_ENCODED_BYTES}")
    try:
        return msgpack.unpackb(data, max_ext_len=0)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise CodecError(f"not msgpack: {error}") from error


def limit_elements(data: bytes, most: int = MAX_ELEMENTS) -> None:
    """Raise ``CodecError`` if the msgpack ``data`` holds more than ``most`` values, counting nested ones.

    The values are counted without being decoded.
    """
    if len(data) <= most:
        return  # each value takes at least one byte, so data this short is within the limit
    place, left, counted = 0, 1, 1
    while left and place < len(data):
        size, children, width = _HEADS[data[place]]
        if width:
            number = int.from_bytes(data[place + 1 : place + 1 + width], "big")
            size, children = (size, children * number) if children else (size + number, 0)
        place += size
        left += children - 1
        counted += children
        if counted > most:
            raise CodecError(f"more than {most} values in one message")


def names_of(payload: bytes) -> tuple[str, str]:
    """Return the state machine's name and the tag of an encoded message, without its fields. Raises ``CodecError``."""
    names, place = [], 1
    try:
        for _ in range(2):
            size, _, width = _HEADS[payload[place]]
            start = place + 1 + width
            place = start + int.from_bytes(payload[place + 1 : start], "big") if width else place + size
            names.append(str(payload[start:place], "utf-8"))
    except (IndexError, UnicodeDecodeError) as error:
        raise CodecError("expected an encoded message, which begins with a state machine's name and a tag") from error
    return names[0], names[1]


def _heads() -> list[tuple[int, int, int]]:
    """Return a table that describes each possible first byte of a msgpack value.

    Each description is (size of the value, number of values inside it, width of the length field that follows).
    """
    heads = [(1, 0, 0)] * 256
    for number in range(16):
        heads[0x80 + number], heads[0x90 + number] = (1, 2 * number, 0), (1, number, 0)
    for number in range(32):
        heads[0xA0 + number] = (1 + number, 0, 0)
    for first, width in ((0xC4, 1), (0xC5, 2), (0xC6, 4), (0xD9, 1), (0xDA, 2), (0xDB, 4)):
        heads[first] = (1 + width, 0, width)
    for first, width in ((0xC7, 1), (0xC8, 2), (0xC9, 4)):
        heads[first] = (2 + width, 0, width)  # one more byte for the type of the extension
    for first, size in zip(range(0xCA, 0xD4), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9), strict=True):
        heads[first] = (size, 0, 0)
    for first, size in zip(range(0xD4, 0xD9), (3, 4, 6, 10, 18), strict=True):
        heads[first] = (size, 0, 0)
    heads[0xDC], heads[0xDD], heads[0xDE], heads[0xDF] = (3, 1, 2), (5, 1, 4), (3, 2, 2), (5, 2, 4)
    return heads


_HEADS: Final = _heads()
