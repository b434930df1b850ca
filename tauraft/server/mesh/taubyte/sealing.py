"""Decrypts requests from clients of the Taubyte platform, and encrypts the answers.

A sender's rank (member, operator or client) depends on which of the cluster's keys decrypts its request.

An encrypted request or answer is called a *sealed body*. It has the form ``{"data": nonce + ciphertext}``: a random
nonce of 12 bytes, and the body's CBOR encrypted with AES-256-GCM and no associated data.

AES-GCM is insecure if a nonce is used twice with the same key. Taubyte's nonces cannot clash with those of tauraft's
own connections, because the AES keys differ: Taubyte uses a cluster key's secret directly, and tauraft derives keys
from it.

Nothing in a sealed body identifies its sender, receiver, namespace, command or time, so it could be replayed.
``Sealing`` therefore remembers recent nonces and refuses a body that it has opened before. Each process keeps its own
record of nonces. A cluster-wide record would refuse Taubyte's client, which sends the same sealed body to several
members. docs/integrations/taubyte.md says what risk remains.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tauraft.errors import Refused, WrongKey
from tauraft.keys import Key, Rank
from tauraft.records import dataclass
from tauraft.server.mesh.taubyte.wire import Body, decode_map, encode_map

NONCE_BYTES: Final = 12
REMEMBERED_NONCES: Final = 65_536  # about 6 MB once that many requests have been served
_TAG_BYTES: Final = 16
_FIELD: Final = "data"


@dataclass(frozen=True, slots=True, repr=False)
class Opened:
    """A request's body in plain text, and its sender's privileges (``rank``).

    ``cipher`` is the cipher that decrypted the body, or None if the body was not encrypted.
    """

    body: Body
    rank: Rank
    cipher: AESGCM | None

    def seal(self, answer: Body) -> Body:
        """Encrypt the answer to this request with the request's key and a new nonce."""
        if self.cipher is None:
            return answer
        nonce = os.urandom(NONCE_BYTES)
        return {_FIELD: nonce + self.cipher.encrypt(nonce, encode_map(answer), None)}


class Sealing:
    """Decrypts requests and rejects replays. One instance serves all namespaces of a node."""

    def __init__(self, remembered_nonces: int = REMEMBERED_NONCES) -> None:
        self._keys: Sequence[Key] = ()
        self._ciphers: list[tuple[Rank, AESGCM]] = []
        self._remembered_nonces = remembered_nonces
        self._nonces: set[bytes] = set()
        self._oldest_first: deque[bytes] = deque()

    def open(self, body: Body, keys: Sequence[Key]) -> Opened:
        """Decrypt a request's ``body``, and find the sender's rank (member, operator or client) from the key that fits.

        This tries each of the node's ``keys``, and the less privileged keys that are derived from them.

        If ``keys`` is empty, the body must be unencrypted, and every sender has a member's rights.

        Raises ``WrongKey`` if no key fits, ``Refused`` if the body is a replay, or ``InvalidCommand`` if the decrypted
        body is malformed.
        """
        data = body.get(_FIELD)
        if not keys:
            if data is not None:
                raise WrongKey("the request body is encrypted, but this cluster has no key; send it unencrypted")
            return Opened(body, Rank.MEMBER, None)
        if not isinstance(data, bytes) or len(data) < NONCE_BYTES + _TAG_BYTES:
            raise WrongKey(
                f'this cluster has a key, so the body must be {{"{_FIELD}": nonce + AES-256-GCM ciphertext}}; nothing '
                "changed"
            )
        nonce, ciphertext = data[:NONCE_BYTES], data[NONCE_BYTES:]
        for rank, cipher in self._ciphers_of(keys):
            try:
                plain = cipher.decrypt(nonce, ciphertext, None)
            except InvalidTag:
                continue
            # Record the nonce only after decryption, so that a peer without a key cannot push older nonces out of the
            # record.
            self._use_nonce(nonce)
            return Opened(decode_map(plain), rank, cipher)
        raise WrongKey("the body cannot be decrypted with any key of this cluster; nothing changed")

    def _ciphers_of(self, keys: Sequence[Key]) -> list[tuple[Rank, AESGCM]]:
        if keys != self._keys:
            # A node that has only a join token cannot derive any of these, and so refuses every request.
            ranks = Rank.CLIENT, Rank.OPERATOR, Rank.MEMBER
            members = [key for key in keys if key.rank is Rank.MEMBER]
            self._ciphers = [(rank, AESGCM(key.derive(rank).secret)) for key in members for rank in ranks]
            self._keys = keys
        return self._ciphers

    def _use_nonce(self, nonce: bytes) -> None:
        if nonce in self._nonces:
            raise Refused(
                "replayed",
                "this nonce was used before, so nothing changed; encrypt every request with a new random nonce",
            )
        if len(self._oldest_first) >= self._remembered_nonces:
            self._nonces.remove(self._oldest_first.popleft())
        self._nonces.add(nonce)
        self._oldest_first.append(nonce)
