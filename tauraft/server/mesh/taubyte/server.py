"""Reads, authenticates, runs and answers the requests of Taubyte clients. Each libp2p stream carries one request.

The sender is authenticated only after its whole request has been read and decrypted. Until then, the stream is subject
to the same limits as an unauthenticated TCP connection to a node (SAFETY 42). A peer whose last request was accepted
skips those limits, so that a flood of unauthenticated peers cannot evict its streams. Each of its requests is still
authenticated.

If too many requests are in progress, a new one waits briefly instead of failing at once, because Taubyte's client does
not retry.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, Protocol
from weakref import WeakValueDictionary

import trio

from tauraft import errors
from tauraft.keys import Key, Rank
from tauraft.limits import KIB, UNAUTHENTICATED_BYTES
from tauraft.server.mesh.taubyte import wire
from tauraft.server.mesh.taubyte.commands import Commands, error_answer
from tauraft.server.mesh.taubyte.sealing import Opened, Sealing
from tauraft.server.mesh.tunnel import Tunnel
from tauraft.transport.libp2p.guarded_tcp import ConnectionBroken
from tauraft.transport.peer_log import PeerLog
from tauraft.util.logs import get_logger

log = get_logger("tauraft.mesh")

# The most requests that may be in progress, not counting unauthenticated ones. Each holds up to 1 MiB, or 4 MiB for
# ``keys``. One peer can use only a quarter of these slots.
MAX_RUNNING: Final = 64
MAX_RUNNING_OF_A_PEER: Final = 16
# How many unauthenticated requests may exceed ``UNAUTHENTICATED_BYTES`` at once. Some must be allowed, because a peer's
# first command may set a large value.
MAX_LARGE_UNAUTHENTICATED: Final = 4
MAX_KNOWN_PEERS: Final = 4_096
# How long a request waits for its turn.
WAIT_S: Final = 5.0
# How long a peer may take to send its whole request, and again to read the answer. Progress does not extend it.
TRANSFER_TIMEOUT_S: Final = 10.0
WRITE_BYTES: Final = 64 * KIB


class Member(Protocol):
    """The interface through which the server uses this node's replica of one namespace."""

    @property
    def keys(self) -> Sequence[Key]:
        """The node's current shared keys."""

    def commands_of(self, peer_id: str, rank: Rank) -> Commands:
        """Return the object that runs a peer's commands. Raises ``Refused`` if the peer may send none."""


class Server:
    """Serves Taubyte requests for all namespaces of one node.

    The namespaces share one set of concurrency limits, and one cache of used nonces for detecting replayed requests.
    """

    def __init__(self) -> None:
        self._sealing = Sealing()
        # The peers whose last request was accepted, most recent last.
        self._known: OrderedDict[str, None] = OrderedDict()
        self._running = trio.Semaphore(MAX_RUNNING)
        self._running_of: WeakValueDictionary[str, trio.Semaphore] = WeakValueDictionary()
        self._large = trio.Semaphore(MAX_LARGE_UNAUTHENTICATED)
        self._peer_log = PeerLog(log)

    async def serve(self, member: Member, tunnel: Tunnel) -> None:
        """Answer the request on ``tunnel``, unless the peer is too slow or goes away. The caller closes the tunnel."""
        with suppress(ConnectionBroken, trio.TooSlowError):
            async with AsyncExitStack() as held:
                try:
                    answer = await self._answer(member, tunnel, held)
                except errors.TauraftError as error:
                    answer = error_answer(error)
                frame = wire.encode_answer(answer)
                with trio.fail_after(TRANSFER_TIMEOUT_S):
                    for start in range(0, len(frame), WRITE_BYTES):
                        await trio.lowlevel.checkpoint()  # a write itself cannot be cancelled
                        await tunnel.write(frame[start : start + WRITE_BYTES])

    async def _answer(self, member: Member, tunnel: Tunnel, held: AsyncExitStack) -> wire.Body:
        """Read and run the request. The concurrency slots that it acquires are added to ``held``."""
        peer_id = tunnel.peer_id
        if not tunnel.is_secured:
            raise errors.Refused(
                "not-secured", "this connection does not authenticate peer ids; connect with Noise or TLS"
            )
        is_known = peer_id in self._known
        if is_known:
            tunnel.peer_is_known()
            await held.enter_async_context(self._turn_to_run(peer_id))
        async with AsyncExitStack() as until_running:
            with trio.fail_after(TRANSFER_TIMEOUT_S):
                length = wire.request_length(await tunnel.read_exactly(wire.HEADER_BYTES))
                if not is_known and wire.HEADER_BYTES + length > UNAUTHENTICATED_BYTES:
                    await until_running.enter_async_context(_turn(self._large))
                    tunnel.limit(length)
                payload = await tunnel.read_exactly(length)
            name, opened, commands = self._accept(member, peer_id, payload)
            if not is_known:
                tunnel.peer_is_known()
                await held.enter_async_context(self._turn_to_run(peer_id))
        return opened.seal(await commands.run(name, opened.body))

    def _accept(self, member: Member, peer_id: str, payload: bytes) -> tuple[str, Opened, Commands]:
        """Decode and authenticate a request.

        On success, the sender is added to ``_known``, which exempts its next request from the limits on unauthenticated
        streams. On failure, the sender is removed from ``_known``.
        """
        self._known.pop(peer_id, None)
        try:
            name, body = wire.decode_request(payload)
            opened = self._sealing.open(body, member.keys)
            commands = member.commands_of(peer_id, opened.rank)
        except errors.TauraftError as error:
            self._peer_log.warning("refused a Taubyte command from %s: %s", peer_id, error)
            raise
        self._known[peer_id] = None
        if len(self._known) > MAX_KNOWN_PEERS:
            self._known.popitem(last=False)
        return name, opened, commands

    @asynccontextmanager
    async def _turn_to_run(self, peer_id: str) -> AsyncIterator[None]:
        of_peer = self._running_of.setdefault(peer_id, trio.Semaphore(MAX_RUNNING_OF_A_PEER))
        async with _turn(of_peer), _turn(self._running):
            yield


@asynccontextmanager
async def _turn(semaphore: trio.Semaphore) -> AsyncIterator[None]:
    """Hold ``semaphore`` for the ``with`` block. Raises ``Overloaded`` if it is not available within ``WAIT_S``."""
    with trio.move_on_after(WAIT_S) as waiting:
        await semaphore.acquire()
    if waiting.cancelled_caught:
        raise errors.Overloaded(
            f"the request waited {WAIT_S:g} s for other requests to finish; nothing changed, try again later"
        )
    try:
        yield
    finally:
        semaphore.release()
