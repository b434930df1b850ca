"""The ``Transport`` of a node or client that runs on a py-libp2p host. It runs in the engine's loop.

It works like the default TCP transport, except that each connection is a libp2p stream, called a *tunnel*
(``peer_host``). A namespace's protocols are registered on the host for as long as the node serves that namespace. If
the host stops, the transport raises ``Shutdown``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any, NoReturn, cast

import trio

from tauraft.limits import MAX_TOLD_ADDRESSES
from tauraft.server.mesh.discovery import MeshSearch
from tauraft.server.mesh.peer_host import TunnelHost
from tauraft.server.mesh.tunnel import Tunnel
from tauraft.transport.libp2p.carrier_stream import CarrierStream
from tauraft.transport.libp2p.channel import Libp2pChannel
from tauraft.transport.libp2p.guarded_tcp import Gate
from tauraft.transport.libp2p.streams import Purpose
from tauraft.transport.libp2p.transport import Libp2pTransport
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.transport import Admission, FrameSink, PeerUnreachable, StreamHandler
from tauraft.util.addresses import is_address, reachable


class MeshTransport(Libp2pTransport):
    """Connects through the application's running ``host``, or through a host of its own that listens on ``listen``.

    For a node, ``private_key`` must be the host's. The other arguments are as for ``Libp2pTransport``.
    """

    _host: TunnelHost

    def __init__(
        self,
        private_key: bytes,
        *,
        random: Random,
        host: Any = None,
        listen: Sequence[str] = (),
        encryption_keys: Sequence[bytes] = (),
        admit: Admission = lambda peer_id, namespace, action, rank: True,
        is_client: bool = False,
    ) -> None:
        self._libp2p_host, self._is_client = host, is_client
        self._names: dict[str, set[str]] = {}  # for each route, the namespaces that have a handler or a channel
        super().__init__(private_key, random=random, listen=listen, encryption_keys=encryption_keys, admit=admit)
        if is_client:
            # A client shares its peer id with any member on the same libp2p host. Clear the client's id, so that
            # connecting to that member is not mistaken for connecting to itself.
            self.peer_id = self._host.peer_id = ""

    def _make_host(self, private_key: bytes, listen: Sequence[str], ring: KeyRing | None) -> TunnelHost:
        return TunnelHost(private_key, self._libp2p_host, listen, ring, self.report_problem, self._is_member)

    @asynccontextmanager
    async def search(self, namespace: str, discovery: Any) -> AsyncIterator[MeshSearch]:
        """Search for the members of ``namespace`` during the ``with`` block. ``discovery`` may be None."""
        search = MeshSearch(self._host.loop, self._host.dialer, namespace, discovery, is_client=self._is_client)
        search.start()
        try:
            yield search
        finally:
            search.stop()

    async def offer(self, protocol: str, serve: Callable[[Tunnel], Awaitable[None]]) -> NoReturn:
        """Serve ``protocol`` to any peer of the host, until this call is cancelled.

        ``serve`` runs for each stream, which is closed afterwards. The limits for unauthenticated connections apply
        until ``serve`` calls ``peer_is_known``. An exception ends only its stream.
        """
        gate = Gate(None, lambda tunnel: serve(cast(Tunnel, tunnel)))
        async with trio.open_nursery() as nursery:
            self._host.handlers.add(protocol, lambda tunnel: nursery.start_soon(gate.keep, tunnel))
            try:
                await trio.sleep_forever()
            finally:
                self._host.handlers.remove(protocol)
        raise AssertionError("this line is unreachable, because serving ends only by cancellation")

    # The Transport protocol.

    @property
    def addresses(self) -> tuple[str, ...]:
        places = () if self._is_client else reachable(self._host.loop.places, self._interfaces.ips)
        return tuple(f"{place}/p2p/{self.peer_id}" for place in places[:MAX_TOLD_ADDRESSES])

    def open_channel(self, namespace: str, sink: FrameSink) -> Libp2pChannel:
        channel = super().open_channel(namespace, sink)
        self._update_handlers(namespace)
        return channel

    def forget_channel(self, channel: Libp2pChannel) -> None:
        super().forget_channel(channel)
        self._update_handlers(channel.namespace)

    def serve(self, namespace: str, handler: StreamHandler) -> None:
        super().serve(namespace, handler)
        self._update_handlers(namespace)

    def stop_serving(self, namespace: str) -> None:
        super().stop_serving(namespace)
        self._update_handlers(namespace)

    def _update_handlers(self, name: str) -> None:
        route = self._host.route(name)
        if not route:
            return  # tauraft's rendezvous belongs to no namespace, and is not offered on a host
        names = {one for one in (name, *self._names.pop(route, ())) if one in self._handlers or one in self._channels}
        if names:
            self._names[route] = names
        self._host.set_served(route, is_served=bool(names))

    # Outgoing connections.

    async def _open(self, protocol: str, namespace: str, peer_id: str, purpose: Purpose) -> CarrierStream:
        try:
            return await super()._open(protocol, namespace, peer_id, purpose)
        except PeerUnreachable:
            # The namespace may have moved to another node on the peer's host.
            self._host.forget_route(peer_id, self._host.route(namespace))
            raise

    async def _resolved(self, addresses: Sequence[str]) -> list[str]:
        """Resolve the names in TCP addresses, and leave all other kinds of address to the host."""
        plain = [address for address in addresses if is_address(address)]
        return [*await super()._resolved(plain), *(address for address in addresses if address not in plain)]

    def _candidates(self, peer_id: str | None, addresses: Sequence[str]) -> list[tuple[str | None, str]]:
        # Without an address, the host may still be connected to the peer, or know how to reach it.
        return super()._candidates(peer_id, addresses) or ([] if peer_id is None else [(peer_id, "")])
