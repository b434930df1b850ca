"""Makes a stream of a py-libp2p host available to the engine as a socket, which is called a *tunnel*.

``pump`` runs in the host's loop, and copies between the stream and one end of a socket pair. The engine wraps the other
end in a ``Tunnel``. The socket pair provides backpressure in both directions. It also lets the engine cancel and close
at any moment, which is not safe on the stream itself (see ``host_loop``).
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final
from weakref import WeakSet

import trio
from libp2p.network.stream.exceptions import StreamEOF
from libp2p.peer.id import ID
from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID
from libp2p.stream_muxer.mplex.mplex import Mplex

from tauraft.records import dataclass
from tauraft.server.mesh.host_loop import HostLoop, log
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.transport import PeerUnreachable
from tauraft.util.forks import keep_from_children

# With its header, a write of this size fits into one Noise message. Larger writes would delay the host's other streams.
CHUNK_BYTES: Final = 65_000
# How long to wait for the peer to close its side of a stream. After a reset, a read that is still in progress gets the
# same time to finish.
LINGER_S: Final = 5.0

_reported: WeakSet[Any] = WeakSet()  # the connections that have been logged as unusable


@dataclass(frozen=True, slots=True)
class TunnelEnd:
    """The engine's end of a tunnel's socket pair, together with what the libp2p host knows about the remote peer."""

    socket: socket.socket
    peer_id: str
    remote_address: tuple[str, int] | None = None
    is_secured: bool = True

    def close(self) -> None:
        self.socket.close()


class Tunnel(GuardedStream):
    """The engine's end of a socket pair that relays one libp2p stream. ``protocol`` is the stream's protocol id.

    ``peer_id`` is the id that the host reports. If ``is_secured`` is false, the connection uses libp2p's plaintext
    protocol, and anyone can forge that id. Once the peer has authenticated, the connection is protected from the host's
    pruning of surplus connections.
    """

    def __init__(self, loop: HostLoop, end: TunnelEnd, protocol: str) -> None:
        super().__init__(end.socket)
        self.peer_id, self.remote_address, self.is_secured = end.peer_id, end.remote_address, end.is_secured
        self.protocol = protocol
        self._loop = loop
        self._tag: str | None = None

    def peer_is_known(self) -> None:
        super().peer_is_known()
        if self._tag is None and not self.closed.is_set():
            self._tag = f"tauraft-{id(self):x}"
            self._loop.call(_protect, self._loop.network.protect, self.peer_id, self._tag)
            if self._loop.on_authenticated is not None:
                self._loop.on_authenticated(self.remote_address)

    def close_now(self) -> None:
        if self._tag is not None and not self.closed.is_set():
            self._loop.call(_protect, self._loop.network.unprotect, self.peer_id, self._tag)
        super().close_now()


def _protect(method: Any, peer_id: str, tag: str) -> None:
    method(ID.from_base58(peer_id), tag)


def socket_pair() -> tuple[socket.socket, socket.socket]:
    first, second = map(keep_from_children, socket.socketpair())
    first.setblocking(False)
    second.setblocking(False)
    return first, second


async def tunnel_ends(stream: Any) -> tuple[TunnelEnd, socket.socket]:
    """Create the socket pair for ``stream``, and return the engine's end and the end for ``pump``.

    On failure this resets the stream, and raises ``PeerUnreachable`` or ``OSError``.
    """
    connection = stream.muxed_conn
    try:
        _refuse_mplex(connection)
        address = ip_and_port(stream.get_remote_address())
        engines, pumps = socket_pair()
    except Exception:
        await reset(stream)
        raise
    is_secured = getattr(connection, "negotiated_security_protocol", None) != PLAINTEXT_PROTOCOL_ID
    return TunnelEnd(engines, str(connection.peer_id), address, is_secured), pumps


def _refuse_mplex(connection: Any) -> None:
    """Raise ``PeerUnreachable`` for py-libp2p's mplex, whose streams cannot write while a read is waiting."""
    if isinstance(connection, Mplex):
        text = f"the libp2p connection with {connection.peer_id} uses mplex; tauraft needs both hosts to prefer yamux"
        if connection not in _reported:
            _reported.add(connection)
            log.warning("%s", text)
        raise PeerUnreachable(text)


def ip_and_port(address: Any) -> tuple[str, int] | None:
    """Return a stream's remote (IP address, port), or None if it has none, as may happen with a relayed stream."""
    try:
        return str(ip_address(address[0])), int(address[1])
    except TypeError, ValueError, IndexError:
        return None


async def pump(stream: Any, sock: socket.socket) -> None:
    """Copy between ``stream`` and ``sock`` until the engine closes its end or the stream fails. Then close both."""
    end = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
    has_read_all, has_peer_closed = trio.Event(), False

    async def read() -> None:
        nonlocal has_peer_closed
        try:
            while data := await stream.read(CHUNK_BYTES):
                # Once the engine has closed its end, discard further data. Resetting the stream now could destroy the
                # engine's last answer before the peer has read it.
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    await end.send_all(data)
            has_peer_closed = True
        except StreamEOF:
            has_peer_closed = True
        except Exception:  # the stream was reset, or its connection has ended
            pass
        # The engine may still answer, because the peer may have closed only its sending side.
        with suppress(OSError):
            sock.shutdown(socket.SHUT_WR)
        has_read_all.set()

    with sock:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            try:
                async with end:
                    await _write_all(stream, end)
                await stream.close()
                with trio.move_on_after(LINGER_S):
                    await has_read_all.wait()
            except Exception:  # the stream or its connection has failed
                has_peer_closed = False
            if not has_peer_closed:
                await reset(stream)
                # A reset does not wake the stream's reader. By the end of this wait, the reader is idle and safe to
                # cancel.
                with trio.move_on_after(LINGER_S):
                    await has_read_all.wait()
            nursery.cancel_scope.cancel()


async def _write_all(stream: Any, end: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):  # the engine has closed its end without reading everything
        while data := await end.receive_some(CHUNK_BYTES):
            await stream.write(bytes(data))


async def reset(stream: Any) -> None:
    with suppress(Exception):
        await stream.reset()
