"""Performs libp2p's Noise handshake, which authenticates both peers and yields an encrypted ``NoiseSession``.

This follows the specification "noise-libp2p": the pattern ``Noise_XX_25519_ChaChaPoly_SHA256``, each message preceded
by its length in two bytes, and the identities in the payloads of the second and third message (``handshake_payload``).
The ``noiseprotocol`` package does the cryptography. The wire format must never change, because earlier tauraft versions
perform this handshake with py-libp2p.

Each side also lists its stream muxers in its payload, in order of preference. The dialler thus knows the listener's
muxers before it proposes one, and a man in the middle cannot alter the list.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from noise.connection import Keypair, NoiseConnection
from noise.exceptions import NoiseInvalidMessage, NoiseValueError

from tauraft.transport.libp2p.handshake_payload import BadHandshake, make_payload, verify_payload
from tauraft.transport.libp2p.identity import peer_id_of
from tauraft.transport.libp2p.negotiation import Bytes, read_exactly
from tauraft.transport.secure_frames import BrokenRecord

NOISE: Final = "/noise"
_PATTERN: Final = b"Noise_XX_25519_ChaChaPoly_SHA256"
_MAX_PLAINTEXT_BYTES: Final = 65_535 - 16  # the largest Noise message, less its authentication tag


class Connection(Bytes, Protocol):
    """The byte stream below a handshake: a TCP connection, or a stream through a relay."""

    def get_remote_address(self) -> tuple[str, int] | None: ...

    async def close(self) -> None: ...


class Noise:
    """Performs the handshakes of the node whose identity is ``private_key``, a 32-byte Ed25519 seed.

    Both methods raise ``BadHandshake``, or an error of the connection.
    """

    def __init__(self, private_key: bytes, muxers: Sequence[str]) -> None:
        static_key = X25519PrivateKey.generate()
        identity = Ed25519PrivateKey.from_private_bytes(private_key)
        self._peer_id = peer_id_of(private_key)
        self._static_key = static_key.private_bytes_raw()
        self._public_key = static_key.public_key().public_bytes_raw()
        self._payload = make_payload(identity, self._public_key, muxers)

    def is_copy(self, session: NoiseSession) -> bool:
        """Return whether the peer has this node's identity, but is another process.

        Each process generates its own static key, so a node that has dialled itself sees its own key.
        """
        return session.remote_peer == self._peer_id and session.remote_key != self._public_key

    async def secure_inbound(self, connection: Connection) -> NoiseSession:
        """Perform the listener's side of the handshake."""
        state = self._begin(is_initiator=False)
        await _receive_handshake(connection, state)
        await _send_handshake(connection, state, self._payload)
        peer_id, muxers, key = await _receive_identity(connection, state)
        return NoiseSession(connection, state, self._peer_id, peer_id, muxers, key, is_initiator=False)

    async def secure_outbound(self, connection: Connection) -> NoiseSession:
        """Perform the dialler's side of the handshake. The caller must check that the expected peer has answered."""
        state = self._begin(is_initiator=True)
        await _send_handshake(connection, state, b"")
        peer_id, muxers, key = await _receive_identity(connection, state)
        await _send_handshake(connection, state, self._payload)
        return NoiseSession(connection, state, self._peer_id, peer_id, muxers, key, is_initiator=True)

    def _begin(self, *, is_initiator: bool) -> NoiseConnection:
        state = NoiseConnection.from_name(_PATTERN)
        state.set_keypair_from_private_bytes(Keypair.STATIC, self._static_key)
        if is_initiator:
            state.set_as_initiator()
        else:
            state.set_as_responder()
        state.start_handshake()
        return state


class NoiseSession:
    """An encrypted byte stream between two authenticated peers. One task at a time may read, and one may write.

    ``remote_muxers`` lists the stream muxers that the peer announced, and is empty if it announced none. The session
    never reads beyond the message that it needs, so the caller can take over the connection afterwards.
    """

    def __init__(
        self,
        connection: Connection,
        state: NoiseConnection,
        local_peer: str,
        remote_peer: str,
        remote_muxers: tuple[str, ...],
        remote_key: bytes,
        *,
        is_initiator: bool,
    ) -> None:
        self.local_peer, self.remote_peer, self.remote_muxers = local_peer, remote_peer, remote_muxers
        self.remote_key = remote_key  # the peer's static Noise key
        self.is_initiator = is_initiator
        self.remote_address = connection.get_remote_address()
        self._connection, self._state = connection, state
        self._unread = b""

    async def write(self, data: bytes) -> None:
        for start in range(0, len(data), _MAX_PLAINTEXT_BYTES):
            await _send(self._connection, self._state.encrypt(bytes(data[start : start + _MAX_PLAINTEXT_BYTES])))

    async def read(self, n: int = _MAX_PLAINTEXT_BYTES) -> bytes:
        """Read between 1 and ``n`` bytes, or return b"" if the connection has ended. Raises ``BrokenRecord``."""
        while not self._unread:
            message = await _receive(self._connection)
            if message is None:
                return b""
            try:
                self._unread = self._state.decrypt(message)
            except NoiseInvalidMessage:
                raise BrokenRecord("a Noise message from the peer was modified, replayed or reordered") from None
        data, self._unread = self._unread[:n], self._unread[n:]
        return data

    async def close(self) -> None:
        await self._connection.close()


async def _receive_identity(connection: Connection, state: NoiseConnection) -> tuple[str, tuple[str, ...], bytes]:
    """Receive the handshake message that carries the peer's identity, and return its peer id, muxers and static key."""
    handshake = state.noise_protocol.handshake_state  # the library drops this reference with the last message
    payload = await _receive_handshake(connection, state)
    key = handshake.rs.public_bytes
    return *verify_payload(payload, key), key


async def _receive_handshake(connection: Connection, state: NoiseConnection) -> bytes:
    message = await _receive(connection)
    if message is None:
        raise BadHandshake("the peer closed the connection during the Noise handshake")
    try:
        return bytes(state.read_message(message))
    except InvalidTag, NoiseValueError, ValueError:
        raise BadHandshake("the peer sent an invalid Noise handshake message") from None


async def _send_handshake(connection: Connection, state: NoiseConnection, payload: bytes) -> None:
    try:
        message = state.write_message(payload)
    except ValueError:  # the key is a low-order point, with which the key exchange would give zero
        raise BadHandshake("the peer sent an invalid Noise key") from None
    await _send(connection, message)


async def _send(connection: Connection, message: bytes) -> None:
    await connection.write(len(message).to_bytes(2) + message)


async def _receive(connection: Connection) -> bytes | None:
    """Return the next message, or None if the connection ends before it is complete."""
    size = await read_exactly(connection, 2)
    return None if size is None else await read_exactly(connection, int.from_bytes(size))
