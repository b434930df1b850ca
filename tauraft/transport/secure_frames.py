"""Authenticates and encrypts traffic with the shared key (``encryption_key``), on top of libp2p's peer identities.

This applies to both Raft traffic and commands (SAFETY 36, 43). Before any data is sent, each side proves that it has
the shared key. A *proof* is an HMAC, under that key, of the messages so far, both peer ids, the protocol and the
namespace. The side that opened the connection is the *initiator*::

    initiator -> responder   its key's rank, a nonce, and the terms of its join token if it uses one
    responder -> initiator   whether it has a key, a nonce, and one proof for each of its keys
    initiator -> responder   which of those keys it also holds, and its own proof (only if a key is in use)

Only a holder of the key can compute a valid proof. A wrong key is therefore detected and reported on both sides before
any data is sent.

A key's *rank* is its privilege level, such as member, operator or client (``keys.py``). The responder is always a
member, and derives the keys of the initiator's rank from its member keys. The initiator obtains a rank only by proving
that it has a key of that rank.

All clients share one key, so a proof alone would let one client pose as a member to another. A proof that is sent to a
client or an operator therefore also carries a signature that only members can create.

If several keys are common to both sides, the initiator's first one is used, which allows a rolling key rotation. A side
that has a key refuses a side that has none and reports the mismatch, so an attacker cannot force an unencrypted
connection.

After the handshake, data is sent in numbered *records*, encrypted with AES-256-GCM. Each direction has its own key,
derived with HKDF-SHA256 from the shared key, both nonces and the ``StreamContext``. A record's number serves as its GCM
nonce and associated data. A record that is replayed, reflected, reordered, truncated or modified therefore fails to
decrypt.

AES-GCM must not encrypt more than 2^32 records under one key. After ``rekey_after`` records, both sides therefore
derive the next key from the current one.

This module only transforms bytes. Callers supply the nonces, do the I/O, and define the contents of records.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tauraft.errors import WrongKey
from tauraft.keys import MAX_KEYS, Key, Rank, hkdf, parse_keys
from tauraft.records import dataclass
from tauraft.transport.frames import WRITE_BYTES

NONCE_BYTES: Final = 32
TAG_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
REKEY_AFTER: Final = 1 << 31
RECORD_HEADER_BYTES: Final = 4
MAX_RECORD_BYTES: Final = WRITE_BYTES + 4096
# How many records one call decrypts before the caller can yield to other work. The limit counts records, because even a
# record of 20 bytes takes microseconds.
OPENED_AT_ONCE: Final = 500
_SEAL_BYTES: Final = 16
# The first byte of each greeting is 0 if its sender has no key. With a key, the initiator sends its rank (1 for a
# member) and the responder sends 1.
_PLAIN: Final = 0
_SEALED: Final = Rank.MEMBER.value
_SIGNED: Final = b"tauraft member 1"


class BrokenRecord(Exception):
    """Raised when a peer's data is malformed, modified, replayed, missing or reordered.

    Nothing that follows on the same connection can be trusted.
    """


class KeyRing:
    """The shared keys that a process accepts. It prefers the first one.

    All keys must have the same *rank* (privilege level), such as member or client. Raises ``ValueError`` if
    ``parse_keys`` rejects the keys.
    """

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = parse_keys(*keys)
        self.rank, self.names = self.keys[0].rank, frozenset(key.name for key in self.keys)
        self._made = {self.rank: self.keys}
        self._signers: list[Ed25519PrivateKey] = []  # created for the first client, to keep the start fast

    def of_rank(self, rank: Rank, invitation: bytes = b"") -> tuple[Key, ...]:
        """Derive keys of the privilege level ``rank`` from ``self.keys``, such as client keys from member keys.

        The result is empty if ``rank`` is more privileged than ``self.rank``.

        For the rank ``GUEST``, the result is the keys for one join token. Pass the token's encoded terms, such as its
        expiry, as ``invitation``. Only a member can derive these keys.
        """
        if rank is Rank.GUEST:
            return tuple(key.invite(invitation) for key in self.keys) if self.rank is Rank.MEMBER else ()
        if rank not in self._made and self.rank.includes(rank):
            self._made[rank] = tuple(key.derive(rank) for key in self.keys)
        return self._made.get(rank, ())

    def proofs(self, keys: Sequence[Key], transcript: bytes) -> list[bytes]:
        """Return a proof of possession for each of ``keys``, to send to the initiator.

        ``keys`` must be a result of ``self.of_rank()``. For member keys, a proof is just an HMAC.

        Less privileged keys, such as client keys, are also known to non-members, who could use them to pose as a
        member. Proofs for those keys therefore include a signature that only a member can create. If this side is not a
        member, it returns no proofs for those keys.
        """
        tags = [_tag(key.secret, b"responder", transcript) for key in keys]
        if not keys or keys[0].rank is Rank.MEMBER:
            return tags
        if not self._signers and self.rank is Rank.MEMBER:
            self._signers = [key.signing_key() for key in self.keys]
        return [tag + signer.sign(_SIGNED + transcript) for tag, signer in zip(tags, self._signers, strict=False)]

    def __repr__(self) -> str:
        return f"<KeyRing of {len(self.keys)}>"


@dataclass(frozen=True, slots=True)
class StreamContext:
    """Identifies a stream by its protocol, namespace and two peers.

    These values go into the stream's encryption keys, so its data cannot be decrypted in any other context.
    """

    protocol: str
    namespace: str
    initiator: str
    responder: str

    def encode(self) -> bytes:
        return b"".join(
            len(part).to_bytes(4, "big") + part
            for part in (text.encode() for text in (self.protocol, self.namespace, self.initiator, self.responder))
        )


@dataclass(frozen=True, slots=True, repr=False)
class DirectionKeys:
    """The encryption keys for sending and receiving. Both are empty if no shared key is in use.

    ``name`` identifies the shared key that they were derived from (``keys.Key.name``).
    """

    send: bytes = b""
    receive: bytes = b""
    name: str = ""


class Initiator:
    """The side of the key handshake that opened the connection. Call ``hello()`` and then ``confirm(answer)``."""

    def __init__(self, ring: KeyRing | None, context: StreamContext, nonce: bytes) -> None:
        self._ring = ring
        self._context = context
        self._hello = bytes([_PLAIN if ring is None else ring.rank.value]) + nonce
        if ring is not None:
            self._hello += ring.keys[0].invitation

    def hello(self) -> bytes:
        return self._hello

    def refuse(self) -> bytes:
        """Return the message to send instead of a confirmation after ``confirm`` has raised ``WrongKey``."""
        return b""

    def confirm(self, answer: bytes) -> tuple[bytes, DirectionKeys]:
        """Verify the responder's answer, and return the pair (confirmation, agreed keys).

        The caller sends the confirmation to the responder. It is empty if no shared key is in use.

        Raises ``WrongKey`` if the two sides have no key in common.
        """
        peer = self._context.responder
        if len(answer) < 1 + NONCE_BYTES:
            raise BrokenRecord("the peer's answer in the key handshake is malformed: it is too short")
        if (answer[0] == _PLAIN) != (self._ring is None):
            raise _one_side_only(peer, peer_has_key=self._ring is None)
        if self._ring is None:
            return b"", DirectionKeys()
        nonce, proofs = answer[1 : 1 + NONCE_BYTES], answer[1 + NONCE_BYTES :]
        transcript = self._context.encode() + self._hello + answer[: 1 + NONCE_BYTES]
        theirs = _split(proofs, TAG_BYTES if self._ring.rank is Rank.MEMBER else TAG_BYTES + SIGNATURE_BYTES)
        for key in self._ring.keys:
            ours = _tag(key.secret, b"responder", transcript)
            for number, one in enumerate(theirs):
                if hmac.compare_digest(ours, one[:TAG_BYTES]):
                    if key.members:
                        _check_member(peer, key, one[TAG_BYTES:], transcript)
                    proof = _tag(key.secret, b"initiator", transcript + proofs)
                    return bytes([number]) + proof, _derive(key, self._hello[1:], nonce, self._context)
        raise _no_common_key(peer)


class Responder:
    """The side of the key handshake that accepted the connection.

    Call ``answer(hello)`` and then ``finish(confirmation)``. After that, ``rank`` is the rank that the initiator has
    proven.
    """

    def __init__(self, ring: KeyRing | None, context: StreamContext, nonce: bytes) -> None:
        self._ring = ring
        self._context = context
        self._nonce = nonce
        self._transcript = b""
        self._hello = b""
        self._proofs = b""
        self._keys: tuple[Key, ...] = ()  # the keys of the initiator's rank
        self.rank = Rank.MEMBER  # without a shared key, any admitted peer may be a member

    def answer(self, hello: bytes) -> bytes:
        nonce, invitation = hello[1 : 1 + NONCE_BYTES], hello[1 + NONCE_BYTES :]
        is_guest = bool(hello) and hello[0] == Rank.GUEST.value
        if len(nonce) != NONCE_BYTES or hello[0] > Rank.GUEST.value or is_guest != bool(invitation):
            raise BrokenRecord("the peer's greeting in the key handshake is malformed")
        self._hello = hello
        head = bytes([_PLAIN if self._ring is None else _SEALED]) + self._nonce
        self._transcript = self._context.encode() + hello + head
        if self._ring is not None and hello[0] != _PLAIN:
            self.rank = Rank(hello[0])
            self._keys = self._ring.of_rank(self.rank, invitation)
            self._proofs = b"".join(self._ring.proofs(self._keys, self._transcript))
        return head + self._proofs

    def check_mode(self) -> None:
        """Raise ``WrongKey`` if only one side has a shared key.

        Call this only after sending the reply from ``self.answer()``, so that the initiator can detect the mismatch
        too.
        """
        if (self._hello[0] == _PLAIN) != (self._ring is None):
            raise _one_side_only(self._context.initiator, peer_has_key=self._ring is None)

    def finish(self, confirmation: bytes) -> DirectionKeys:
        """Verify the initiator's confirmation and return the agreed keys. Raises ``WrongKey`` if it is invalid."""
        if self._ring is None:
            return DirectionKeys()
        peer = self._context.initiator
        if len(confirmation) != 1 + TAG_BYTES or confirmation[0] >= len(self._keys):
            raise _no_common_key(peer)
        key = self._keys[confirmation[0]]
        if not hmac.compare_digest(confirmation[1:], _tag(key.secret, b"initiator", self._transcript + self._proofs)):
            raise _no_common_key(peer)
        theirs = _derive(key, self._hello[1:], self._nonce, self._context)
        return DirectionKeys(send=theirs.receive, receive=theirs.send, name=self._ring.keys[confirmation[0]].name)


class RecordSealer:
    """Encrypts the outgoing records of one connection, which must be sent in the order of encryption."""

    def __init__(self, key: bytes, rekey_after: int = REKEY_AFTER) -> None:
        self._key = key
        self._cipher = AESGCM(key)
        self._number = 0
        self._rekey_after = rekey_after

    def seal(self, plaintext: bytes) -> bytes:
        """Encrypt at most ``WRITE_BYTES`` of plaintext, and return the record with its length header."""
        if self._number == self._rekey_after:
            self._key, self._number = _next_key(self._key), 0
            self._cipher = AESGCM(self._key)
        number = self._number.to_bytes(12, "big")
        self._number += 1
        sealed = self._cipher.encrypt(number, plaintext, number)
        return len(sealed).to_bytes(RECORD_HEADER_BYTES, "big") + sealed


class RecordOpener:
    """Decrypts the incoming records of one connection from a byte stream that may be split anywhere.

    If ``has_more`` is True, further complete records may be buffered. Call ``feed(b"")`` to get them.
    """

    def __init__(self, key: bytes, rekey_after: int = REKEY_AFTER) -> None:
        self._key = key
        self._cipher = AESGCM(key)
        self._number = 0
        self._rekey_after = rekey_after
        self._rest = b""
        self.has_more = False

    def feed(self, data: bytes) -> bytes:
        """Add received bytes, and return the plaintext of the records that are now complete.

        Raises ``BrokenRecord``.
        """
        if self._rest:
            data = self._rest + data
        position, size = 0, len(data)
        length = int.from_bytes(data[:RECORD_HEADER_BYTES])
        # The common case of exactly one record.
        if _SEAL_BYTES <= length == size - RECORD_HEADER_BYTES <= MAX_RECORD_BYTES:
            self._rest, self.has_more = b"", False
            return self._open(data[RECORD_HEADER_BYTES:])
        opened: list[bytes] = []
        while size - position >= RECORD_HEADER_BYTES and len(opened) < OPENED_AT_ONCE:
            length = int.from_bytes(data[position : position + RECORD_HEADER_BYTES], "big")
            if not _SEAL_BYTES <= length <= MAX_RECORD_BYTES:
                raise BrokenRecord(f"an encrypted record declares an invalid length of {length} bytes")
            end = position + RECORD_HEADER_BYTES + length
            if end > size:
                break
            opened.append(self._open(data[position + RECORD_HEADER_BYTES : end]))
            position = end
        self._rest = data[position:] if position else data
        self.has_more = len(opened) == OPENED_AT_ONCE
        return opened[0] if len(opened) == 1 else b"".join(opened)

    def _open(self, record: bytes) -> bytes:
        if self._number == self._rekey_after:
            self._key, self._number = _next_key(self._key), 0
            self._cipher = AESGCM(self._key)
        number = self._number.to_bytes(12, "big")
        try:
            plaintext = self._cipher.decrypt(number, record, number)
        except InvalidTag:
            raise BrokenRecord(
                "an encrypted record failed authentication: it was modified, replayed or reordered"
            ) from None
        self._number += 1
        return plaintext


def mix(given: bytes, shared: bytes) -> bytes:
    """Derive the encryption key for one direction of a connection.

    The result depends on two secrets. One was sent by the sender during the Noise session. The other is the cluster's
    shared key, if there is one.
    """
    return hkdf(given + shared, b"tauraft carrier key 1")


def _split(proofs: bytes, size: int) -> list[bytes]:
    if len(proofs) % size or len(proofs) > MAX_KEYS * size:
        raise BrokenRecord("the peer's answer in the key handshake is malformed: its proofs have an invalid length")
    return [proofs[at : at + size] for at in range(0, len(proofs), size)]


def _check_member(peer: str, key: Key, signature: bytes, transcript: bytes) -> None:
    """Verify ``peer``'s signature, which only a member can create. Raises ``WrongKey`` if it is invalid."""
    try:
        Ed25519PublicKey.from_public_bytes(key.members).verify(signature, _SIGNED + transcript)
    except InvalidSignature:
        raise WrongKey(
            f"expected {peer} to be a cluster member, but it proved only that it has the {key.rank.word} key, so it "
            "may be posing as a member; nothing was sent. Check that the address belongs to a member"
        ) from None


def _derive(key: Key, initiator_nonce: bytes, responder_nonce: bytes, context: StreamContext) -> DirectionKeys:
    salt, bound = initiator_nonce + responder_nonce, context.encode()
    return DirectionKeys(
        send=hkdf(key.secret, b"tauraft initiator to responder 1" + bound, salt),
        receive=hkdf(key.secret, b"tauraft responder to initiator 1" + bound, salt),
        name=key.name,
    )


def _tag(secret: bytes, role: bytes, transcript: bytes) -> bytes:
    return hmac.digest(hkdf(secret, b"tauraft confirm 1 " + role), transcript, "sha256")


def _next_key(key: bytes) -> bytes:
    return hkdf(key, b"tauraft next key 1")


def _no_common_key(peer: str) -> WrongKey:
    return WrongKey(
        f"{peer} and this node have no encryption key in common; nothing was exchanged: "
        "give both the same key_file or encryption_key"
    )


def _one_side_only(peer: str, *, peer_has_key: bool) -> WrongKey:
    with_key, without = (peer, "this node") if peer_has_key else ("this node", peer)
    return WrongKey(
        f"{with_key} has an encryption key and {without} has none; nothing was exchanged: give both the same "
        "key_file or encryption_key (without them, a loopback-only node uses its user's default key, or no key if "
        "insecure=True)"
    )
