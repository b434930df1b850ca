"""Encodes and decodes the frames of Taubyte's command format. This module does no I/O.

A stream carries one request and one answer. Each is a header of 14 bytes followed by a CBOR map::

    01 ec | version 1 (u16) | type 0 (u8) | length of the map (u64) | channel (u8)        integers are little-endian

A request is ``{16: name, 64: body}``, and an answer is a map with text keys.

Any peer can send these bytes before it has proven a key, so ``decode`` checks the structure before cbor2 builds any
object. cbor2 does not limit the number of items, and for tags it would build dates, fractions and regular expressions.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final, TypeAlias

import cbor2

from tauraft.errors import InvalidCommand, TooLarge
from tauraft.limits import MAX_DEPTH, MAX_VALUE_BYTES, WRAPPING_BYTES

Body: TypeAlias = Mapping[Any, Any]

_HEADER: Final = struct.Struct("<2sHBQB")
HEADER_BYTES: Final = _HEADER.size
# The largest request is a sealed ``set`` with the longest key and the largest value.
MAX_REQUEST_BYTES: Final = MAX_VALUE_BYTES + WRAPPING_BYTES
# Only ``exchangePeers`` has more than ten items. It may list a thousand peers, which take about 1 ms to check.
MAX_ITEMS: Final = 2_048

_MAGIC, _VERSION, _DATA = b"\x01\xec", 1, 0
_NAME, _BODY = 16, 64

# CBOR's major types, and the values of the additional information that have a special meaning (RFC 8949, section 3).
_BYTES, _TEXT, _ARRAY, _MAP, _TAG = 2, 3, 4, 5, 6
_ARGUMENT_BYTES: Final = {24: 1, 25: 2, 26: 4, 27: 8}
_INDEFINITE, _BREAK = 31, 0xFF
_UNTIL_BREAK: Final = -1


def protocol_of(namespace: str) -> str:
    """Return the libp2p protocol of a namespace, such as ``/raft/v1/raft/app`` for ``/raft/app``."""
    return f"/raft/v1{namespace}"


def request_length(header: bytes) -> int:
    """Return the number of bytes that follow ``header``. Raises ``InvalidCommand`` or ``TooLarge``."""
    magic, version, kind, length, _channel = _HEADER.unpack(header)
    if magic != _MAGIC:
        raise InvalidCommand(f"a request must begin with the bytes {_MAGIC.hex(' ')}, got {magic.hex(' ')}")
    if version != _VERSION:
        raise InvalidCommand(f"the header's version must be {_VERSION}, got {version}")
    if kind != _DATA:
        raise InvalidCommand(f"the header's type must be {_DATA} (data), got {kind}")
    if length > MAX_REQUEST_BYTES:
        raise TooLarge(f"a request may have at most {MAX_REQUEST_BYTES} bytes, got {length}; send a smaller value")
    return int(length)


def decode_request(payload: bytes) -> tuple[str, Body]:
    """Return the name and the body of a request. Raises ``InvalidCommand``."""
    request = decode_map(payload)
    name, body = request.get(_NAME), request.get(_BODY)
    if not isinstance(name, str):
        raise InvalidCommand(f"a request must have the command's name as text under the integer key {_NAME}")
    if not isinstance(body, dict | None):
        raise InvalidCommand(f"a request must have its body as a map under the integer key {_BODY}")
    return name, body or {}


def decode_map(data: bytes) -> Body:
    """Decode a CBOR map. Null counts as an empty map, which is how Go encodes a nil map. Raises ``InvalidCommand``."""
    _check_structure(data)
    try:
        decoded = cbor2.loads(data)
    except cbor2.CBORDecodeError, ValueError:
        raise InvalidCommand("the request is not valid CBOR") from None
    if not isinstance(decoded, dict | None):
        raise InvalidCommand(f"expected a CBOR map, got {type(decoded).__name__}")
    return decoded or {}


def encode_map(body: Body) -> bytes:
    encoded: bytes = cbor2.dumps(body)
    return encoded


def encode_answer(answer: Body) -> bytes:
    payload = encode_map(answer)
    return _HEADER.pack(_MAGIC, _VERSION, _DATA, len(payload), 0) + payload


def _check_structure(data: bytes) -> None:
    """Raise ``InvalidCommand`` unless ``data`` is exactly one CBOR item, without tags and within the limits."""
    offset = 0
    missing = [1]  # how many items each open container still needs, from the outermost to the innermost
    for _ in range(MAX_ITEMS):
        if offset >= len(data):
            raise InvalidCommand("the CBOR data ends in the middle of an item")
        if data[offset] == _BREAK and missing[-1] == _UNTIL_BREAK:
            offset += 1
            missing.pop()
        else:
            offset, children = _skip_head(data, offset)
            if missing[-1] != _UNTIL_BREAK:
                missing[-1] -= 1
            if children:
                missing.append(children)
            if len(missing) - 1 > MAX_DEPTH:
                raise InvalidCommand(f"the CBOR data is nested more than {MAX_DEPTH} levels deep")
        while missing and missing[-1] == 0:
            missing.pop()
        if not missing:
            if offset != len(data):
                raise InvalidCommand(
                    f"the data must be exactly one CBOR item, but the item is {offset} bytes long and {len(data)} "
                    "were sent"
                )
            return
    raise InvalidCommand(f"the CBOR data has more than {MAX_ITEMS} items")


def _skip_head(data: bytes, offset: int) -> tuple[int, int]:
    """Read the start of the CBOR item at ``offset``, and return (next offset, number of nested items that follow).

    A number, or a string of known length, is skipped entirely. For other items, only the header is skipped.
    """
    major, argument = divmod(data[offset], 32)
    offset += 1
    if major == _TAG:
        raise InvalidCommand("CBOR tags are not accepted; send plain maps, text, byte strings and numbers")
    if argument == _INDEFINITE and major in (_BYTES, _TEXT, _ARRAY, _MAP):
        return offset, _UNTIL_BREAK
    if argument in _ARGUMENT_BYTES:
        end = offset + _ARGUMENT_BYTES[argument]
        argument, offset = int.from_bytes(data[offset:end], "big"), end
    elif argument > max(_ARGUMENT_BYTES):
        raise InvalidCommand("the request is not valid CBOR")
    if major in (_BYTES, _TEXT):
        return offset + argument, 0
    return offset, {_ARRAY: argument, _MAP: 2 * argument}.get(major, 0)
