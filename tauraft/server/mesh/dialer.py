"""Opens streams to peers of a py-libp2p host, dialling them first if necessary. It runs in the host's loop.

``host.connect`` and ``host.new_stream`` do not suit a cluster. ``connect`` refuses a peer for a minute after one failed
attempt, and tries only its oldest TCP address. ``new_stream`` prefers the connection with the most streams. After a
peer's power failure, that is the old, dead connection. This module therefore dials one address at a time, and picks the
connection itself.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakKeyDictionary

import trio
from libp2p.peer.id import ID
from libp2p.peer.peerinfo import PeerInfo
from multiaddr import Multiaddr

from tauraft.server.mesh.tunnel import reset
from tauraft.transport.libp2p.negotiation import is_accepted, propose
from tauraft.transport.transport import PeerUnreachable

DIAL_TIMEOUT_S: Final = 5.0
# If the peer has not answered a new stream for this long, the connection is avoided until the answer arrives. The
# connection is not closed, because it belongs to the application.
UNRESPONSIVE_S: Final = 10.0

# All nodes and clients on a libp2p host share these tables. Otherwise each of them would dial a peer that has
# restarted. The host keeps only three connections to a peer, and would close the rest.
_dials: WeakKeyDictionary[Any, dict[tuple[str, str], trio.Event]] = WeakKeyDictionary()
_asked_s: WeakKeyDictionary[Any, WeakKeyDictionary[Any, float]] = WeakKeyDictionary()


class NotServed(PeerUnreachable):
    """Raised when a peer is connected, but has no handler for the protocol."""


class Dialer:
    """Opens streams on ``host``."""

    def __init__(self, host: Any) -> None:
        self._host, self._network = host, host.get_network()
        self._dials = _dials.setdefault(host, {})  # the dials in progress, by peer id and address
        # When each connection was asked for a stream that it has not answered yet.
        self._asked_s = _asked_s.setdefault(host, WeakKeyDictionary())

    async def open(self, peer_id: str, place: str, protocol: str) -> Any:
        """Open a stream for ``protocol``, dialling ``place`` unless the host has a working connection to the peer.

        If ``place`` is empty, the host uses the addresses that it knows. Raises ``PeerUnreachable``.
        """
        try:
            peer = ID.from_base58(peer_id)
            if self._connection(peer) is None:
                await self._dial_once(peer, place)
            connection = self._connection(peer)
            if connection is None:
                raise PeerUnreachable(f"the libp2p host could not connect to {peer_id}")
            return await self.open_on(connection, protocol)
        except PeerUnreachable:
            raise
        except Exception as error:  # py-libp2p's errors have no common base class
            raise PeerUnreachable(f"the libp2p host could not reach {place or peer_id} ({_cause(error)})") from error

    async def open_on(self, connection: Any, protocol: str) -> Any:
        """Open a stream for ``protocol`` on ``connection``. Raises ``NotServed``, or an error of py-libp2p.

        This has no timeout: it waits until the peer answers or the connection ends. Cancelling a write to a py-libp2p
        stream is not safe (see ``host_loop``), and opening the stream involves writes.
        """
        self._asked_s.setdefault(connection, trio.current_time())
        stream = None
        try:
            stream = await connection.new_stream()
            await propose(stream, protocol)
            if not await is_accepted(stream, protocol):
                raise NotServed(f"the libp2p peer {connection.muxed_conn.peer_id} does not serve {protocol}")
        except Exception:
            if stream is not None:
                await reset(stream)
            raise
        finally:
            self._asked_s.pop(connection, None)
        stream.set_protocol(protocol)
        return stream

    def _connection(self, peer: Any) -> Any:
        """Return the newest connection to ``peer`` that is open and responsive, or None."""
        now_s = trio.current_time()
        for connection in reversed(self._network.get_connections(peer)):
            if not connection.is_closed and now_s - self._asked_s.get(connection, now_s) < UNRESPONSIVE_S:
                return connection
        return None

    async def _dial_once(self, peer: Any, place: str) -> None:
        """Dial ``place``, or wait for the dial that is already in progress."""
        key = str(peer), place
        if key in self._dials:
            await self._dials[key].wait()
            return
        self._dials[key] = trio.Event()
        try:
            with trio.fail_after(DIAL_TIMEOUT_S):  # this is safe, because nobody else uses the new connection yet
                await self._dial(peer, place)
        finally:
            self._dials.pop(key).set()

    async def _dial(self, peer: Any, place: str) -> None:
        if not place:
            await self._host.connect(PeerInfo(peer, []))
            return
        address = Multiaddr(place)
        if not await self._network.connection_gate.is_allowed(address):
            raise PeerUnreachable(f"the allow list or deny list of the libp2p host excludes {place}")
        await self._network.dial_addr(address, peer)


def _cause(error: BaseException) -> str:
    """Describe the innermost cause of ``error``, because py-libp2p wraps it in less informative exceptions."""
    while error.__cause__ is not None:
        error = error.__cause__
    return str(error) or type(error).__name__
