"""A ``PeerHost`` whose connections are tunnels through a py-libp2p host. It runs in the engine's loop.

Each namespace has its own protocols and tunnels, because the namespaces on one host may belong to different nodes, with
different keys. Members dial ``/tauraft/member/1<namespace>``, and clients ``/tauraft/client/1<namespace>``. The two are
distinct because a client may have the same peer id as a member, and a stream for that member must not go to the client.

Inside a tunnel run the same knock, handshake and key agreement as on a TCP connection.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from tauraft.addresses import end_point
from tauraft.engine.beat import next_beat
from tauraft.errors import WrongKey
from tauraft.limits import UNAUTHENTICATED_BYTES
from tauraft.mesh.dialer import Dialer
from tauraft.mesh.handlers import Handlers
from tauraft.mesh.host_loop import HostLoop
from tauraft.mesh.own_host import OwnHost
from tauraft.mesh.tunnel import Tunnel, TunnelEnd, pump, tunnel_ends
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.libp2p.guarded_tcp import Gate, GuardedListener, GuardedStream, dial
from tauraft.transport.libp2p.handshake import NOISE, Noise
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.libp2p.knock import KNOCK, answer_knock, has_key
from tauraft.transport.libp2p.negotiation import is_accepted, propose
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.transport import PING_INTERVAL_S, OwnAddress, PeerUnreachable

MEMBER_PROTOCOL: Final = "/tauraft/member/1"
CLIENT_PROTOCOL: Final = "/tauraft/client/1"


class TunnelHost(PeerHost):
    """Dials and accepts tunnels on the application's ``host``, or on a host of its own at ``listen`` if that is None."""

    listen_option = "libp2p"
    # These exist between ``start`` and ``stop``.
    loop: HostLoop
    dialer: Dialer
    handlers: Handlers

    def __init__(
        self,
        private_key: bytes,
        host: Any,
        listen: Sequence[str],
        ring: KeyRing | None,
        on_wrong_key: Callable[[str, WrongKey], object],
        is_member: Callable[[str], bool],
    ) -> None:
        super().__init__(private_key, listen, ring, on_wrong_key, is_member)
        self._own_host = OwnHost(private_key, self.listen_addresses) if host is None else None
        self._host = host if self._own_host is None else self._own_host.host
        self._gate = Gate(lambda tunnel: has_key(tunnel, self._ring), self._serve)
        self._served: set[str] = set()  # routes
        self._owners: dict[str, str] = {}  # the peer ids that were found at addresses which name none
        self._has_knocked: WeakSet[GuardedStream] = WeakSet()
        self._opened = AsyncExitStack()

    async def start(self) -> None:
        """Start. Raises ``InvalidOption`` if the host is not running or cannot listen, and ``Shutdown``."""
        async with AsyncExitStack() as stack:
            if self._own_host is not None:
                await stack.enter_async_context(self._own_host.running())
            await super().start()
            stack.push_async_callback(super().stop)
            self.loop = HostLoop(self._host)
            stack.callback(self.loop.close)
            self.dialer, self.handlers = Dialer(self._host), Handlers(self.loop)
            await self.loop.open()
            assert self._nursery is not None
            self._nursery.start_soon(self.loop.raise_when_stopped)
            self._nursery.start_soon(self._close_unused)
            self._opened = stack.pop_all()

    async def stop(self) -> None:
        for route in list(self._served):
            self.set_served(route, is_served=False)
        await self._opened.aclose()

    def route(self, namespace: str) -> str:
        """Return the namespace that a name belongs to. Helper protocols, such as formation, add "/~" and a word."""
        return namespace.partition("/~")[0]

    # Incoming tunnels.

    def set_served(self, route: str, *, is_served: bool) -> None:
        """Start or stop accepting tunnels for ``route``. Raises ``InvalidOption`` if another node accepts them."""
        if is_served == (route in self._served):
            return
        for protocol in (MEMBER_PROTOCOL + route, CLIENT_PROTOCOL + route):
            if is_served:
                self.handlers.add(protocol, self._take_tunnel)
            else:
                self.handlers.remove(protocol)
        self._served ^= {route}

    def _take_tunnel(self, tunnel: Tunnel) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._gate.keep, tunnel)

    async def _close_unused(self) -> None:
        """Close the tunnels of namespaces that have ended here, because another node on this host may open them next."""
        while True:
            await next_beat(PING_INTERVAL_S)
            for carrier in self.muxer.carriers():
                tunnel = carrier.raw
                if not isinstance(tunnel, Tunnel) or carrier.has_streams or _route_of(tunnel) in self._served:
                    continue
                if tunnel.is_inbound or _is_of_members(tunnel):
                    carrier.end("this node no longer runs the namespace")

    # The port of a host of its own. It also accepts tauraft's default connections, which begin with a knock, so that
    # clients and the command line need no py-libp2p.

    def _listener(self, sock: socket.socket) -> GuardedListener:
        return GuardedListener(sock, self._has_key, self._serve_port)

    async def _has_key(self, stream: GuardedStream) -> bool:
        if not await stream.begins_with(KNOCK):
            return False
        self._has_knocked.add(stream)
        return await answer_knock(stream, self._ring)

    async def _serve_port(self, stream: GuardedStream) -> None:
        assert self._own_host is not None
        await (self._serve(stream) if stream in self._has_knocked else self._own_host.serve(stream))

    # Outgoing tunnels.

    def _carriers(self, peer_id: str, route: str) -> list[Carrier]:
        return [carrier for carrier in self.muxer.to(peer_id) if _leads_to_member(carrier, route)]

    async def _connect(self, peer_id: str | None, place: str, route: str) -> GuardedStream:
        protocol = (MEMBER_PROTOCOL if route in self._served else CLIENT_PROTOCOL) + route
        # Forget the owner until it has answered again, because another peer may have taken over the address.
        peer = peer_id or self._owners.pop(place, None) or await _identify(place)
        if peer == self.peer_id:
            raise OwnAddress(f"the address {place} leads to this node itself")
        if peer == self.loop.peer_id:
            end = self.handlers.connect_here(protocol)
        else:
            end = await self.loop.run(partial(self._open_in_host_loop, peer, place, protocol), TunnelEnd.close)
        if peer_id is None:
            self._owners[place] = peer
        return Tunnel(self.loop, end, protocol, is_inbound=False)

    async def _open_in_host_loop(self, peer_id: str, place: str, protocol: str) -> TunnelEnd:
        stream = await self.dialer.open(peer_id, place, protocol)
        end, sock = await tunnel_ends(stream)
        self.loop.start_task(pump, stream, sock)
        return end


def _route_of(tunnel: Tunnel) -> str:
    return tunnel.protocol.removeprefix(MEMBER_PROTOCOL if _is_of_members(tunnel) else CLIENT_PROTOCOL)


def _is_of_members(tunnel: Tunnel) -> bool:
    return tunnel.protocol.startswith(MEMBER_PROTOCOL)


def _leads_to_member(carrier: Carrier, route: str) -> bool:
    tunnel = carrier.raw
    if not isinstance(tunnel, Tunnel):
        return True  # a default connection carries all namespaces
    return _route_of(tunnel) == route and (_is_of_members(tunnel) or not tunnel.is_inbound)


async def _identify(place: str) -> str:
    """Return the id of the libp2p peer that listens on the TCP address ``place``, by starting a Noise handshake.

    A libp2p host dials only peers whose id it knows, but ``peers=`` may list plain addresses.
    """
    stream = await dial(*end_point(place))
    try:
        stream.limit(UNAUTHENTICATED_BYTES)
        await propose(stream, NOISE)
        if not await is_accepted(stream, NOISE):
            raise PeerUnreachable(f"the peer at {place} does not support {NOISE}; add /p2p/PEER_ID to its multiaddr")
        return (await Noise(os.urandom(32), ()).secure_outbound(stream)).remote_peer
    finally:
        stream.close_now()
