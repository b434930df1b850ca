"""``encryption_key``: a shared key on top of what libp2p proves, for transport and commands alike (SAFETY 36, 43).

Before anything else travels on a stream its ends agree on keys.  The opener is the *initiator*:

    initiator -> responder   the rank of its key, nonce; what its join token says, if it has one
    responder -> initiator   whether it has a key, nonce, one proof for each of its keys
    initiator -> responder   which of these it holds too, and its own tag       (only when a key is in use)

The responder has members' keys, and makes from them those of the initiator's rank (``keys.py``).  A proof is a tag: an HMAC
under that key, over everything said so far, both peer ids, protocol and namespace.  A peer that makes a right tag holds the key, so
a wrong key is found, and named on both sides, before any data; and no peer gets a rank whose key it lacks.  All clients have the
same key, so to them, and to operators, the proof has a signature too, which only members can make.
Of several common keys the initiator's first is taken, so that a keyring can be walked through a cluster.  A side with
a key never talks to one without (no downgrade), and says so.

Then each direction has its own AES-256-GCM key, from HKDF-SHA256 over (shared key, both nonces, direction, both peer
ids, protocol, namespace).  A record's nonce is its number, which its additional data repeats with the direction bound
in the key: a record that is replayed, reflected, reordered, cut off or changed does not open.  After ``rekey_after``
records both ends derive the next key from the last one (AES-GCM must not seal more than 2^32 under one key).

Pure: bytes in, bytes out; ``nonce`` is given.  Not here: sending, and what is inside a record.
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
# An opener's caller may go on with other things after this many: a record may have 20 bytes, and takes microseconds.
OPENED_AT_ONCE: Final = 500
_SEAL_BYTES: Final = 16
# The first byte of both greetings. With a key the initiator says its rank, which is 1 for a member; the responder says 1.
_PLAIN: Final = 0
_SEALED: Final = Rank.MEMBER.value
_SIGNED: Final = b"tauraft member 1"


class BrokenRecord(Exception):
    """A record was changed, replayed, left out or put in another's place: nothing after it can be trusted."""


class KeyRing:
    """Shared keys of one rank, as ``parse_keys`` reads each: the first seals, all open. Raises ``ValueError`` for anything else."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = parse_keys(*keys)
        self.rank, self.names = self.keys[0].rank, frozenset(key.name for key in self.keys)
        self._made = {self.rank: self.keys}
        self._signers: list[Ed25519PrivateKey] = []  # made for the first client, not at the start

    def of_rank(self, rank: Rank, invitation: bytes = b"") -> tuple[Key, ...]:
        """Those that can be made from these; none for a higher rank. ``invitation``: what a join token says."""
        if rank is Rank.GUEST:
            return tuple(key.invite(invitation) for key in self.keys) if self.rank is Rank.MEMBER else ()
        if rank not in self._made and self.rank.includes(rank):
            self._made[rank] = tuple(key.derive(rank) for key in self.keys)
        return self._made.get(rank, ())

    def proofs(self, keys: Sequence[Key], transcript: bytes) -> list[bytes]:
        """One for each of ``keys``, which are ``of_rank``. A node that is no member has none for lower ranks."""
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
    """What keys are bound to: a record of one stream opens on no other."""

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
    """Both empty where no shared key is in use. ``name``: that of the shared key (``keys.Key.name``)."""

    send: bytes = b""
    receive: bytes = b""
    name: str = ""


class Initiator:
    """The side that opened the stream: ``hello()``, then ``confirm(answer)``."""

    def __init__(self, ring: KeyRing | None, context: StreamContext, nonce: bytes) -> None:
        self._ring = ring
        self._context = context
        self._hello = bytes([_PLAIN if ring is None else ring.rank.value]) + nonce
        if ring is not None:
            self._hello += ring.keys[0].invitation

    def hello(self) -> bytes:
        return self._hello

    def refuse(self) -> bytes:
        """What to send instead of a confirmation when ``confirm`` raised ``WrongKey``."""
        return b""

    def confirm(self, answer: bytes) -> tuple[bytes, DirectionKeys]:
        """The third message (empty without a key) and the keys. Raises ``WrongKey``."""
        peer = self._context.responder
        if len(answer) < 1 + NONCE_BYTES:
            raise BrokenRecord("the answer to the greeting is malformed")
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
    """The side that accepted: ``answer(hello)``, then ``finish(confirmation)``; ``rank`` is what the initiator has proven then."""

    def __init__(self, ring: KeyRing | None, context: StreamContext, nonce: bytes) -> None:
        self._ring = ring
        self._context = context
        self._nonce = nonce
        self._transcript = b""
        self._hello = b""
        self._proofs = b""
        self._keys: tuple[Key, ...] = ()  # of the initiator's rank
        self.rank = Rank.MEMBER  # where no key is in use, whoever is admitted may be a member

    def answer(self, hello: bytes) -> bytes:
        nonce, invitation = hello[1 : 1 + NONCE_BYTES], hello[1 + NONCE_BYTES :]
        is_guest = bool(hello) and hello[0] == Rank.GUEST.value
        if len(nonce) != NONCE_BYTES or hello[0] > Rank.GUEST.value or is_guest != bool(invitation):
            raise BrokenRecord("the greeting is malformed")
        self._hello = hello
        head = bytes([_PLAIN if self._ring is None else _SEALED]) + self._nonce
        self._transcript = self._context.encode() + hello + head
        if self._ring is not None and hello[0] != _PLAIN:
            self.rank = Rank(hello[0])
            self._keys = self._ring.of_rank(self.rank, invitation)
            self._proofs = b"".join(self._ring.proofs(self._keys, self._transcript))
        return head + self._proofs

    def check_mode(self) -> None:
        """After the answer was sent. Raises ``WrongKey`` when only one side has a key."""
        if (self._hello[0] == _PLAIN) != (self._ring is None):
            raise _one_side_only(self._context.initiator, peer_has_key=self._ring is None)

    def finish(self, confirmation: bytes) -> DirectionKeys:
        """Raises ``WrongKey``."""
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
    """One direction's outgoing records, in order."""

    def __init__(self, key: bytes, rekey_after: int = REKEY_AFTER) -> None:
        self._key = key
        self._cipher = AESGCM(key)
        self._number = 0
        self._rekey_after = rekey_after

    def seal(self, plaintext: bytes) -> bytes:
        """Header and record. At most ``WRITE_BYTES`` a record."""
        if self._number == self._rekey_after:
            self._key, self._number = _next_key(self._key), 0
            self._cipher = AESGCM(self._key)
        number = self._number.to_bytes(12, "big")
        self._number += 1
        sealed = self._cipher.encrypt(number, plaintext, number)
        return len(sealed).to_bytes(RECORD_HEADER_BYTES, "big") + sealed


class RecordOpener:
    """One direction's incoming records: any pieces of bytes in, the plaintext of whole records out.

    ``has_more``: there may be further whole ones, for which ``feed(b"")`` asks.
    """

    def __init__(self, key: bytes, rekey_after: int = REKEY_AFTER) -> None:
        self._key = key
        self._cipher = AESGCM(key)
        self._number = 0
        self._rekey_after = rekey_after
        self._rest = b""
        self.has_more = False

    @property
    def is_between_records(self) -> bool:
        return not self._rest

    def feed(self, data: bytes) -> bytes:
        """Raises ``BrokenRecord``."""
        if self._rest:
            data = self._rest + data
        position, size = 0, len(data)
        length = int.from_bytes(data[:RECORD_HEADER_BYTES])
        if _SEAL_BYTES <= length == size - RECORD_HEADER_BYTES <= MAX_RECORD_BYTES:  # nearly always
            self._rest, self.has_more = b"", False
            return self._open(data[RECORD_HEADER_BYTES:])
        opened: list[bytes] = []
        while size - position >= RECORD_HEADER_BYTES and len(opened) < OPENED_AT_ONCE:
            length = int.from_bytes(data[position : position + RECORD_HEADER_BYTES], "big")
            if not _SEAL_BYTES <= length <= MAX_RECORD_BYTES:
                raise BrokenRecord(f"a record claims {length} bytes")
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
            raise BrokenRecord("a record does not open: it was changed, replayed or lost its place") from None
        self._number += 1
        return plaintext


def mix(given: bytes, shared: bytes) -> bytes:
    """A direction's key depends on what its sender gave inside the Noise session and, where one is set, on the shared key."""
    return hkdf(given + shared, b"tauraft carrier key 1")


def _split(proofs: bytes, size: int) -> list[bytes]:
    if len(proofs) % size or len(proofs) > MAX_KEYS * size:
        raise BrokenRecord("the answer to the greeting is malformed")
    return [proofs[at : at + size] for at in range(0, len(proofs), size)]


def _check_member(peer: str, key: Key, signature: bytes, transcript: bytes) -> None:
    """Raises ``WrongKey``."""
    try:
        Ed25519PublicKey.from_public_bytes(key.members).verify(signature, _SIGNED + transcript)
    except InvalidSignature:
        raise WrongKey(
            f"{peer} has a key like this {key.rank.word}'s, and not the members': it may only pose as one of them; nothing was sent"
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
        "give both the same encryption_key"
    )


def _one_side_only(peer: str, *, peer_has_key: bool) -> WrongKey:
    with_key, without = (peer, "this node") if peer_has_key else ("this node", peer)
    return WrongKey(
        f"{with_key} has an encryption key and {without} has none; nothing was exchanged: give both the same encryption_key "
        "(on loopback alone, without one, a node has its user's; with insecure=True it has none)"
    )
