"""Writes and verifies the payload of libp2p's Noise handshake, which binds a peer's identity to its Noise key.

The payload is this protobuf message, from the specification "noise-libp2p"::

    NoiseHandshakePayload   1: identity_key   2: identity_sig   4: extensions
    NoiseExtensions         2: stream_muxers (repeated)

Unknown fields are skipped, as protobuf requires. The input comes from unauthenticated peers, so ``verify_payload``
raises nothing but ``BadHandshake``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from tauraft.transport.libp2p.identity import ED25519_PREFIX, peer_id_of_public
from tauraft.transport.transport import TransportError

_SIGNED_PREFIX: Final = b"noise-libp2p-static-key:"
_IDENTITY_KEY, _IDENTITY_SIG, _EXTENSIONS, _STREAM_MUXERS = 1, 2, 4, 2
_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_SIZES: Final = {1: 8, 5: 4}  # the size of a field for each fixed-size protobuf wire type
_MAX_VARINT_BYTES: Final = 10
_KEY_BYTES: Final = 32


class BadHandshake(TransportError):
    """Raised when a peer's Noise handshake is malformed, forged or incomplete."""


class OtherKeyType(BadHandshake):
    """Raised when a peer's identity is not an Ed25519 key, which means that the peer is not a tauraft node."""


def make_payload(identity: Ed25519PrivateKey, static_key: bytes, muxers: Sequence[str]) -> bytes:
    """Build this node's handshake payload: its stream multiplexers, and ``static_key`` signed with ``identity``."""
    return (
        _field(_IDENTITY_KEY, ED25519_PREFIX + identity.public_key().public_bytes_raw())
        + _field(_IDENTITY_SIG, identity.sign(_SIGNED_PREFIX + static_key))
        + _field(_EXTENSIONS, b"".join(_field(_STREAM_MUXERS, muxer.encode()) for muxer in muxers))
    )


def verify_payload(payload: bytes, static_key: bytes) -> tuple[str, tuple[str, ...]]:
    """Check that the peer has signed its Noise key ``static_key``. Return its peer id and stream multiplexers."""
    fields = list(_fields(payload))
    latest = dict(fields)  # in protobuf, the last occurrence of a field wins
    key, signature = latest.get(_IDENTITY_KEY), latest.get(_IDENTITY_SIG)
    if not key or not signature:
        raise BadHandshake("the peer's handshake lacks its identity key or its signature")
    public_key = key.removeprefix(ED25519_PREFIX)
    if len(key) != len(ED25519_PREFIX) + _KEY_BYTES or len(public_key) != _KEY_BYTES:
        raise OtherKeyType("the peer's identity is not an Ed25519 key")
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, _SIGNED_PREFIX + static_key)
    except InvalidSignature, ValueError:
        raise BadHandshake("the signature in the peer's handshake does not match its identity") from None
    extensions = b"".join(value for number, value in fields if number == _EXTENSIONS)
    muxers = (value.decode(errors="replace") for number, value in _fields(extensions) if number == _STREAM_MUXERS)
    return peer_id_of_public(public_key), tuple(muxers)


def _field(number: int, value: bytes) -> bytes:
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(len(value)) + value


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def _fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number and value of each length-delimited field of a protobuf message, and skip the other fields."""
    position = 0
    while position < len(message):
        tag, position = _read_varint(message, position)
        wire_type = tag & 7
        if wire_type == _VARINT:
            size, position = 0, _read_varint(message, position)[1]
        elif wire_type == _LENGTH_DELIMITED:
            size, position = _read_varint(message, position)
        elif wire_type in _FIXED_SIZES:
            size = _FIXED_SIZES[wire_type]
        else:
            raise BadHandshake(f"the peer's handshake has a field of the unknown protobuf wire type {wire_type}")
        if position + size > len(message):
            raise BadHandshake("the peer's handshake ends in the middle of a field")
        if wire_type == _LENGTH_DELIMITED:
            yield tag >> 3, message[position : position + size]
        position += size


def _read_varint(message: bytes, position: int) -> tuple[int, int]:
    """Return the varint that begins at ``position``, and the position after it."""
    number = 0
    for count, byte in enumerate(message[position : position + _MAX_VARINT_BYTES]):
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, position + count + 1
    raise BadHandshake("the peer's handshake is malformed: a protobuf varint is cut off or too long")
