"""Encodes Ed25519 public keys and peer ids as libp2p's peer id specification defines them."""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tauraft.util.addresses import base58

# libp2p encodes a public key as protobuf, deterministically: the key type (1 is Ed25519), and then its 32 bytes.
ED25519_PREFIX: Final = bytes.fromhex("0801 1220")
# A peer id is a multihash in base 58. A key this short is not hashed: the multihash is the code 0 ("identity"), the
# length 36, and the encoded key itself.
_IDENTITY_HASH: Final = bytes.fromhex("0024")


def peer_id_of(private_key: bytes) -> str:
    """Return the peer id that belongs to ``private_key``, a 32-byte Ed25519 seed."""
    return peer_id_of_public(Ed25519PrivateKey.from_private_bytes(private_key).public_key().public_bytes_raw())


def peer_id_of_public(public_key: bytes) -> str:
    """Return the peer id that belongs to a 32-byte Ed25519 public key."""
    return base58(_IDENTITY_HASH + ED25519_PREFIX + public_key)
