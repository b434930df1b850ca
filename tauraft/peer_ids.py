"""Converts libp2p peer ids to base 58, the only form that tauraft stores and compares.

The peer id specification also allows a CID, which other libp2p programs print as ``bafz...`` or ``k51...``.
"""

from __future__ import annotations

import base64
from typing import Final

_DIGITS: Final = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_CID_PREFIX: Final = bytes.fromhex("0172")  # version 1, and the codec libp2p-key


def base58(multihash: bytes) -> str:
    """Return the peer id whose binary form is ``multihash``."""
    number, digits = int.from_bytes(multihash), ""
    while number:
        number, digit = divmod(number, 58)
        digits = _DIGITS[digit] + digits
    return "1" * (len(multihash) - len(multihash.lstrip(b"\0"))) + digits  # each "1" encodes a leading zero byte


def meant_peer_id(text: str) -> str:
    """Convert a peer id that is written as a CID in base 32 or base 36. Return any other text unchanged."""
    base, digits = text[:1].lower(), text[1:]
    try:
        if base == "b":
            cid = base64.b32decode(digits + "=" * (-len(digits) % 8), casefold=True)
        elif base == "k":
            number = int(digits, 36)
            cid = number.to_bytes((number.bit_length() + 7) // 8)
        else:
            return text
    except (ValueError, OverflowError):
        return text
    multihash = cid.removeprefix(_CID_PREFIX)  # a multihash is a code, a length, and that many bytes
    is_peer_id = cid.startswith(_CID_PREFIX) and len(multihash) > 2 and multihash[1] == len(multihash) - 2
    return base58(multihash) if is_peer_id else text
