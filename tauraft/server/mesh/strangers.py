"""Limits how much memory unauthenticated peers can consume in a node's own py-libp2p host. This module does no I/O.

py-libp2p buffers whatever a peer sends, even beyond the stream's window, and does not report when it frees a buffer.
``StrangerTraffic`` therefore assumes that every byte from an unauthenticated peer is still in memory. When the total
exceeds a limit, it closes connections of the heaviest sender.

Each new stream counts as a fixed number of bytes too, because all peers share one limit on streams.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from tauraft.records import dataclass
from tauraft.server.mesh.tunnel import ip_and_port
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.sockets import origin_of


@dataclass(slots=True)
class _Account:
    address: tuple[str, int]
    origin: bytes
    used_bytes: int = 0


class StrangerTraffic:
    """Limits the total bytes that a libp2p host receives on unauthenticated TCP connections to ``limit_bytes``.

    When the limit is exceeded, this class finds the machine that has sent the most, and closes that machine's busiest
    connection. A legitimate peer sends only a few bytes before it authenticates, so it can still connect while another
    machine floods the host.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._accounts: dict[GuardedStream, _Account] = {}

    def add(self, connection: GuardedStream) -> None:
        self._forget_closed()
        address = ip_and_port(connection.remote_address)
        if address is None:
            connection.close_now()  # the peer has already disconnected
        else:
            self._accounts[connection] = _Account(address, origin_of(address[0]))

    def charge(self, connection: GuardedStream, size_bytes: int) -> None:
        """Add ``size_bytes`` to the count of bytes received on ``connection``, unless its peer has authenticated.

        All unauthenticated connections share one limit. If their total exceeds it, the heaviest sender's connections
        are closed until the total fits. That sender need not be the peer of ``connection``.
        """
        if connection not in self._accounts:
            return
        self._accounts[connection].used_bytes += size_bytes
        while sum(account.used_bytes for account in self._accounts.values()) > self._limit_bytes:
            if not self._forget_closed():
                self._heaviest().close_now()

    def charge_address(self, address: Any, size_bytes: int) -> None:
        """Add ``size_bytes`` to the count of bytes received on the connection from ``address``, as ``charge`` does.

        Use this for data read from a libp2p stream, which reveals its remote address but not its connection.
        """
        for connection in self._at(address):
            self.charge(connection, size_bytes)

    def exempt(self, address: Any) -> None:
        """Stop counting the bytes received on the connection from ``address``, because its peer has authenticated."""
        for connection in self._at(address):
            del self._accounts[connection]

    def _at(self, address: Any) -> list[GuardedStream]:
        wanted = ip_and_port(address)
        return [connection for connection, account in self._accounts.items() if account.address == wanted]

    def _forget_closed(self) -> bool:
        """Discard the byte counts of closed connections, and return whether there were any."""
        closed = [connection for connection in self._accounts if connection.closed.is_set()]
        for connection in closed:
            del self._accounts[connection]
        return bool(closed)

    def _heaviest(self) -> GuardedStream:
        of_origin = Counter[bytes]()
        for account in self._accounts.values():
            of_origin[account.origin] += account.used_bytes
        weights = {one: (of_origin[account.origin], account.used_bytes) for one, account in self._accounts.items()}
        return max(weights, key=weights.__getitem__)
