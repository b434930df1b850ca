"""The py-libp2p host that a node runs for itself with ``libp2p=``. It runs in the engine's loop.

It is a stock host that answers identify and ping, with no bootstrap peers, mDNS or UPnP. It differs from a default
``new_host()`` only where the defaults are unsafe on a public port:

- It does not offer mplex (see ``tunnel``) or the plaintext protocol, which lets a peer claim any id.
- tauraft accepts its TCP connections (``guarded_tcp``), so handshakes are rate-limited, the port is not shared with
  another process, and a peer that stops reading cannot block a writer. py-libp2p's own listener would also refuse all
  connections after the 250th of its lifetime.
- Peers that have not proven a key share a limited number of connections, streams and bytes (``strangers``), so they
  cannot lock out members or exhaust the node's memory.
- An exception in a stream handler ends only that stream.

Its TLS certificate also differs, so that js-libp2p accepts it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final
from weakref import WeakSet

import trio
from cryptography import x509
from libp2p import new_host
from libp2p.crypto import ed25519, x25519
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.security.noise import transport as noise
from libp2p.security.tls import transport as tls
from libp2p.stream_muxer.yamux import yamux
from libp2p.transport.tcp.tcp import TCP
from multiaddr import Multiaddr

from tauraft.engine.resolver import Interfaces
from tauraft.limits import KIB, MIB
from tauraft.server.mesh.host_loop import contained
from tauraft.server.mesh.strangers import StrangerTraffic
from tauraft.transport.libp2p.guarded_tcp import ConnectionBroken, GuardedStream, dial
from tauraft.transport.sockets import Unauthenticated, origin_of
from tauraft.util.addresses import end_point, place_at, reachable

MAX_STRANGERS: Final = 256  # the most connections of peers that have not proven a key
STRANGERS_BYTES: Final = 64 * MIB  # how much those connections may receive in total
# Each stream of an unauthenticated peer is charged this much against ``STRANGERS_BYTES``. Such peers can therefore open
# only 4,096 of the 10,000 streams that py-libp2p allows.
STREAM_BYTES: Final = 16 * KIB
MAX_HOST_CONNECTIONS: Final = 1_000  # the limit of py-libp2p's default resource manager
STOP_TIMEOUT_S: Final = 2.0


class OwnHost:
    """A standard py-libp2p host with the identity ``private_key``.

    The function ``listening`` returns the addresses of the node's ports.
    """

    def __init__(self, private_key: bytes, listening: Callable[[], Sequence[str]]) -> None:
        keys = ed25519.create_new_key_pair(private_key)
        self.traffic = StrangerTraffic(STRANGERS_BYTES)
        self._tcp = _GuardedTcp(self.traffic)
        self._strangers = Unauthenticated(MAX_STRANGERS)
        interfaces = Interfaces()
        self.host = new_host(
            key_pair=keys,
            sec_opt={
                noise.PROTOCOL_ID: noise.Transport(keys, noise_privkey=x25519.create_new_key_pair().private_key),
                tls.PROTOCOL_ID: tls.TLSTransport(keys, identity_config=tls.IdentityConfig(_certificate_template())),
            },
            muxer_opt={yamux.PROTOCOL_ID: yamux.Yamux},
            transports=[self._tcp],
            # With these watermarks, the host does not close connections by itself.
            connection_config=ConnectionConfig(
                min_connections=0,
                low_watermark=0,
                high_watermark=MAX_HOST_CONNECTIONS,
                max_connections=MAX_HOST_CONNECTIONS,
            ),
            addrs_factory=lambda _: [Multiaddr(place) for place in reachable(listening(), interfaces.ips)],
            disable_identify_address_discovery=True,
        )
        self._network = self.host.get_network()
        self._network.retry_config = RetryConfig(max_retries=0)  # the transport has its own backoff
        self._network.set_stream_handler(partial(contained, self._handle_stream, self._network.common_stream_handler))

    async def _handle_stream(self, handler: Callable[[Any], Awaitable[None]], stream: Any) -> None:
        self.traffic.charge_address(stream.get_remote_address(), STREAM_BYTES)
        await handler(stream)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the host for the duration of the ``with`` block."""
        shielded, is_done = trio.CancelScope(shield=True), trio.Event()

        async def run(task_status: Any) -> None:
            with shielded:  # a host that is cancelled does not clean up
                async with self.host.run([]):
                    # The connector would dial every peer that has ever connected.
                    await self._network.auto_connector.stop()
                    task_status.started()
                    await is_done.wait()

        async with trio.open_nursery() as nursery:
            try:
                await nursery.start(run)
                yield
            finally:
                is_done.set()
                shielded.deadline = trio.current_time() + STOP_TIMEOUT_S
                for stream in list(self._tcp.streams):
                    stream.close_now()

    async def serve(self, stream: GuardedStream) -> None:
        """Pass an accepted TCP connection to the host, and return when it is closed."""
        address = stream.remote_address
        if address is None:
            return  # the peer has already disconnected
        raw = RawConnection(_Stream(stream, self.traffic), False)
        peer = (await self.host.upgrade_inbound_connection(raw, Multiaddr(place_at(*address)))).peer_id

        def evict() -> None:
            if not self._network.is_protected(peer):  # a peer is protected once one of its tunnels has authenticated
                stream.close_now()

        stream.peer_is_known()  # from here on, the limits apply to each of the peer's streams
        self._strangers.enter(stream, evict, origin_of(address[0]))
        try:
            await stream.closed.wait()
        finally:
            self._strangers.leave(stream)


def _certificate_template() -> x509.CertificateBuilder:
    """Return a template without extensions, to which py-libp2p adds the extension that holds the host's public key.

    js-libp2p looks for the key only in the first extension, and py-libp2p's own template puts two others before it.
    """
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "libp2p")])
    return x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        serial_number=x509.random_serial_number(),
        # The certificate's key lasts only as long as the process, so these dates need not depend on anybody's clock.
        not_valid_before=datetime(1975, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(4096, 1, 1, tzinfo=UTC),
    )


class _GuardedTcp(TCP):
    """Dials the host's connections as ``GuardedStream`` objects."""

    def __init__(self, traffic: StrangerTraffic) -> None:
        super().__init__()
        self._traffic = traffic
        self.streams: WeakSet[GuardedStream] = WeakSet()

    async def dial(self, maddr: Any) -> Any:
        stream = await dial(*end_point(str(maddr)))
        self.streams.add(stream)
        return RawConnection(_Stream(stream, self._traffic), True)


class _Stream(ReadWriteCloser):
    """Presents a ``GuardedStream`` to py-libp2p, and raises the errors that py-libp2p expects."""

    def __init__(self, stream: GuardedStream, traffic: StrangerTraffic) -> None:
        self._stream, self._traffic = stream, traffic
        traffic.add(stream)

    async def read(self, n: int | None = None) -> bytes:
        try:
            data = b"" if n == 0 else await self._stream.read(n)
        except ConnectionBroken as error:
            raise ConnectionClosedError(str(error)) from error
        self._traffic.charge(self._stream, len(data))
        return data

    async def write(self, data: bytes) -> None:
        try:
            await self._stream.write(data)
        except ConnectionBroken as error:
            raise ConnectionClosedError(str(error)) from error

    async def close(self) -> None:
        self._stream.close_now()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self._stream.remote_address
