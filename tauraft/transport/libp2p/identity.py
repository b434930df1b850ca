"""Computes a node's peer id without py-libp2p.

Importing that library takes a sixth of the startup time, and a node without peers never needs it.
"""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

NOISE: Final = "/noise"
# A peer id is a multihash in base 58. For an Ed25519 key, it is the identity hash (36 bytes) of the public key encoded
# as protobuf (the key type and 32 bytes).
_BEFORE_THE_KEY: Final = bytes.fromhex("0024 08011220")
_DIGITS: Final = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"


def peer_id_of(private_key: bytes) -> str:
    """Return the libp2p peer id that belongs to ``private_key``, a 32-byte Ed25519 seed."""
    public_key = Ed25519PrivateKey.from_private_bytes(private_key).public_key().public_bytes_raw()
    number = int.from_bytes(_BEFORE_THE_KEY + public_key)
    digits = ""
    while number:
        number, digit = divmod(number, 58)
        digits = _DIGITS[digit] + digits
    return "1" + digits  # "1" encodes the leading zero byte
