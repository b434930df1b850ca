"""Registers stream handlers on a py-libp2p host, and passes their streams to the engine as tunnels.

Several nodes and clients of one process may share a host. This module prevents two of them from serving the same
protocol. It also connects a client to a node on the same host, because a host cannot dial itself. Its code runs in the
engine's loop, except where noted.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from tauraft.errors import InvalidOption
from tauraft.server.mesh.host_loop import HostLoop, contained
from tauraft.server.mesh.identify_push import IdentifyPush
from tauraft.server.mesh.tunnel import Tunnel, TunnelEnd, pump, socket_pair, tunnel_ends
from tauraft.transport.sockets import is_among_the_last
from tauraft.transport.transport import PeerUnreachable

_of_hosts: WeakKeyDictionary[Any, dict[str, Callable[[Tunnel], object]]] = WeakKeyDictionary()


class Handlers:
    """Registers this process's protocol handlers on a libp2p host (``loop.host``)."""

    def __init__(self, loop: HostLoop) -> None:
        self._loop = loop
        self._takers = _of_hosts.setdefault(loop.host, {})
        self._push = IdentifyPush(loop)

    def add(self, protocol: str, take: Callable[[Tunnel], object]) -> None:
        """Call ``take`` for each stream that a peer opens for ``protocol``.

        ``take`` must not block, and is responsible for closing the stream.
        """
        if protocol in self._takers:
            raise InvalidOption(
                f"another node of this process already serves {protocol} on this libp2p host, and a host can run only "
                "one node per cluster; pass the same data_dir to share that node, or use tauraft.Client",
                option="host",
            )
        self._takers[protocol] = take
        self._loop.call(self._loop.host.set_stream_handler, protocol, partial(contained, self._handle, protocol))
        self._loop.call(self._push.schedule)

    def remove(self, protocol: str) -> None:
        del self._takers[protocol]
        self._loop.call(_withdraw, self._loop.host, protocol)
        self._loop.call(self._push.schedule)

    def connect_here(self, protocol: str) -> TunnelEnd:
        """Connect to the handler of ``protocol`` on this same libp2p host, through a local socket pair.

        This is how a client or node reaches another node that shares its libp2p host. Raises ``PeerUnreachable`` if
        ``protocol`` has no handler.
        """
        if protocol not in self._takers:
            raise PeerUnreachable(f"this libp2p host does not serve {protocol}")
        ours, theirs = (TunnelEnd(sock, self._loop.peer_id) for sock in socket_pair())
        self._deliver(protocol, theirs)
        return ours

    async def _handle(self, protocol: str, stream: Any) -> None:
        """Handle a stream in the host's loop, until it ends."""
        end, sock = await tunnel_ends(stream)
        if is_among_the_last(sock) or not self._loop.call_engine(self._deliver, protocol, end):
            end.close()
        await pump(stream, sock)

    def _deliver(self, protocol: str, end: TunnelEnd) -> None:
        take = self._takers.get(protocol)
        if take is None:
            end.close()
        else:
            take(Tunnel(self._loop, end, protocol))


class _HandlerTable(dict[str, Any]):
    """A host's table of stream handlers, which returns None for a protocol that tauraft has withdrawn.

    py-libp2p checks that a protocol is in this table, writes to the peer, and only then looks up the handler. If the
    protocol is removed during the write, a plain dict raises ``KeyError``, which stops the whole host. If the lookup
    returns None, the host only resets the stream.
    """

    def __init__(self, handlers: dict[str, Any]) -> None:
        super().__init__(handlers)
        self.withdrawn: set[str] = set()

    def __missing__(self, protocol: str) -> None:
        if protocol not in self.withdrawn:
            raise KeyError(protocol)


def _withdraw(host: Any, protocol: str) -> None:
    """Remove the handler of ``protocol``, even while a peer negotiates it. This runs in the host's loop."""
    mux = host.get_mux()
    if not isinstance(mux.handlers, _HandlerTable):
        mux.handlers = _HandlerTable(mux.handlers)
    mux.handlers.withdrawn.add(protocol)
    host.remove_stream_handler(protocol)
