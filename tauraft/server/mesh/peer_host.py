"""A ``PeerHost`` whose connections are tunnels through a py-libp2p host. It runs in the engine's loop.

Several tauraft nodes with different keys may share one libp2p host, so each namespace has its own protocol,
``/tauraft/1<namespace>``. All nodes and clients on the host have the host's peer id, so a peer id does not say which
node is at the other end of a tunnel. Before a node reuses a tunnel for a second namespace, it therefore asks whether
the other end runs that namespace too. In this way, two nodes share one tunnel for all the namespaces that they have in
common.

A tunnel is authenticated with the same steps as a TCP connection.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

import trio

from tauraft.errors import WrongKey
from tauraft.limits import UNAUTHENTICATED_BYTES
from tauraft.server.mesh.dialer import Dialer, NotServed
from tauraft.server.mesh.handlers import Handlers
from tauraft.server.mesh.host_loop import HostLoop
from tauraft.server.mesh.own_host import OwnHost
from tauraft.server.mesh.tunnel import Tunnel, TunnelEnd, pump, tunnel_ends
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.libp2p.carrier_stream import CarrierStream
from tauraft.transport.libp2p.guarded_tcp import Gate, GuardedListener, GuardedStream, dial
from tauraft.transport.libp2p.handshake import NOISE, Connection, Noise
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.libp2p.knock import KNOCK, answer_knock, has_key
from tauraft.transport.libp2p.negotiation import NoAgreement, is_accepted, propose
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.transport import CONNECT_TIMEOUT_S, OwnAddress, PeerUnreachable, TransportError
from tauraft.util.addresses import end_point

PROTOCOL: Final = "/tauraft/1"  # followed by the namespace

# The most concurrent dials to one peer, across all nodes of this process. If dozens of nodes dialled a restarted peer
# at once, no handshake would finish in time.
DIALS_AT_ONCE: Final = 4
_dial_slots: WeakValueDictionary[tuple[str, bool], trio.Semaphore] = WeakValueDictionary()


class TunnelHost(PeerHost):
    """Dials and accepts tunnels on the application's ``host``.

    If ``host`` is None, this class runs a libp2p host of its own, which listens on ``listen``.
    """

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
        self._served: set[str] = set()  # the routes for which this node accepts tunnels
        # The routes that the peer of each connection has confirmed that it runs.
        self._routes: WeakKeyDictionary[Carrier, set[str]] = WeakKeyDictionary()
        self._owners: dict[str, str] = {}  # the peer id found at each address that has no /p2p/ suffix
        self._has_knocked: WeakSet[GuardedStream] = WeakSet()
        self._opened = AsyncExitStack()

    async def start(self) -> None:
        """Start the host.

        Raises ``InvalidOption`` if the host is not running or cannot listen, and ``Shutdown`` if its loop does not
        respond.
        """
        async with AsyncExitStack() as stack:
            if self._own_host is not None:
                await stack.enter_async_context(self._own_host.running())
            await super().start()
            stack.push_async_callback(super().stop)
            self.loop = HostLoop(self._host, None if self._own_host is None else self._own_host.traffic.exempt)
            stack.callback(self.loop.close)
            self.dialer, self.handlers = Dialer(self._host), Handlers(self.loop)
            await self.loop.open()
            assert self._nursery is not None
            self._nursery.start_soon(self.loop.raise_when_stopped)
            self._opened = stack.pop_all()

    async def stop(self) -> None:
        for route in list(self._served):
            self.set_served(route, is_served=False)
        await self._opened.aclose()

    def route(self, namespace: str) -> str:
        """Return ``namespace`` without any suffix that begins with "/~": "shop/~formation" becomes "shop"."""
        return namespace.partition("/~")[0]

    # Incoming tunnels.

    def set_served(self, route: str, *, is_served: bool) -> None:
        """Start or stop accepting tunnels for ``route``. Raises ``InvalidOption`` if another node accepts them."""
        if is_served == (route in self._served):
            return
        if is_served:
            self.handlers.add(PROTOCOL + route, self._take_tunnel)
            self.accept(PROTOCOL + route, _confirm_route)
            self._served.add(route)
        else:
            self.handlers.remove(PROTOCOL + route)
            self.stop_accepting(PROTOCOL + route)
            self._served.remove(route)

    def _take_tunnel(self, tunnel: Tunnel) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._gate.keep, tunnel)

    # The listening port of tauraft's own libp2p host. It also accepts tauraft's default connections (recognized by
    # their first bytes, see ``knock``), so that clients and the command line need no py-libp2p.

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
        return [
            carrier
            for carrier in self.muxer.to(peer_id)
            if route in self._routes.get(carrier, ()) or not isinstance(carrier.raw, Tunnel)
        ]

    def forget_route(self, peer_id: str, route: str) -> None:
        """Forget which tunnels to ``peer_id`` lead to the namespace ``route``, so that the next dial asks again.

        Several nodes can share one libp2p host and its peer id, and the namespace may have moved to another of them.
        """
        for carrier in self.muxer.to(peer_id):
            self._routes.get(carrier, set()).discard(route)

    async def dial(
        self, peer_id: str | None, place: str, route: str = "", on_answer: Callable[[], object] | None = None
    ) -> str:
        known = peer_id or self._owners.get(place)
        # A client's dial may last long, so it must not take a slot for which a node of this process waits.
        slots = known or place, on_answer is None
        async with _dial_slots.setdefault(slots, trio.Semaphore(DIALS_AT_ONCE)):
            for carrier in self.muxer.to(known or ""):
                if carrier.end_reason is None and await _runs(carrier, route):
                    self._routes.setdefault(carrier, set()).add(route)
                    return carrier.peer_id
            return await super().dial(peer_id, place, route, on_answer)

    async def secure_outbound(self, way: Connection, peer_id: str | None, place: str) -> Carrier:
        assert isinstance(way, Tunnel)
        carrier = await super().secure_outbound(way, peer_id, place)
        self._routes[carrier] = {way.protocol.removeprefix(PROTOCOL)}
        return carrier

    async def _connect(self, peer_id: str | None, place: str, route: str) -> GuardedStream:
        protocol = PROTOCOL + route
        if peer_id is None:
            peer_id = self._owners[place] = self._owners.get(place) or await _identify(place)
        if peer_id == self.peer_id:
            raise OwnAddress(f"the address {place} leads to this node itself")
        if peer_id == self.loop.peer_id:
            return Tunnel(self.loop, self.handlers.connect_here(protocol), protocol)
        try:
            end = await self.loop.run(partial(self._open_in_host_loop, peer_id, place, protocol), TunnelEnd.close)
        except NotServed:
            raise
        except BaseException:
            self._owners.pop(place, None)  # another peer may have taken over the address
            raise
        return Tunnel(self.loop, end, protocol)

    async def _open_in_host_loop(self, peer_id: str, place: str, protocol: str) -> TunnelEnd:
        stream = await self.dialer.open(peer_id, place, protocol)
        end, sock = await tunnel_ends(stream)
        self.loop.start_task(pump, stream, sock)
        return end


async def _confirm_route(stream: CarrierStream) -> None:
    """Answer a peer's check (``_runs``) of whether this node runs a namespace.

    Accepting the stream's protocol already means yes, so there is nothing left to do.
    """


async def _runs(carrier: Carrier, route: str) -> bool:
    """Ask the peer of the connection ``carrier`` whether it runs the namespace whose name is ``route``.

    Raises ``PeerUnreachable`` if the peer does not answer.
    """
    stream = carrier.open_stream()
    try:
        with trio.fail_after(CONNECT_TIMEOUT_S):
            await propose(stream, PROTOCOL + route)
            return await is_accepted(stream, PROTOCOL + route)
    except (trio.TooSlowError, TransportError, NoAgreement) as error:
        raise PeerUnreachable(
            f"{carrier.peer_id} did not answer when asked whether it serves {route} ({error!r})"
        ) from error
    finally:
        stream.end_now()


async def _identify(place: str) -> str:
    """Return the id of the libp2p peer that listens on the TCP address ``place``, by starting a Noise handshake.

    A libp2p host dials only peers whose id it knows, but ``peers=`` may list plain addresses.
    """
    stream = await dial(*end_point(place))
    try:
        stream.limit(UNAUTHENTICATED_BYTES)
        await propose(stream, NOISE)
        if not await is_accepted(stream, NOISE):
            raise PeerUnreachable(
                f"cannot discover the id of the peer at {place}, because it does not support the {NOISE} handshake; "
                "specify the id yourself by adding /p2p/PEER_ID to its multiaddr"
            )
        return (await Noise(os.urandom(32), ()).secure_outbound(stream)).remote_peer
    finally:
        stream.close_now()
