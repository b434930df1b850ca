"""Limits the number of HTTP connections, because anyone may open one and each uses a file descriptor of the node.

At the limit, a new connection is still accepted and an older one is closed, so that a supervisor's `/livez` request is
always answered. The oldest connection without a valid token is closed first, so strangers cannot interrupt the JSON
API's callers. If that connection belongs to the web console, the browser reconnects automatically.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final

from uvicorn.protocols.http.h11_impl import H11Protocol

# Processes are often limited to 1,024 open files, and a node that cannot open its own files stops.
MOST_CONNECTIONS: Final = 256
BACKLOG: Final = 64  # this many connections are accepted at once before any is evicted
HANDSHAKE_TIMEOUT_S: Final = 10.0

# The keys that the JSON API sets in a request's ASGI scope.
IS_AUTHENTICATED: Final = "tauraft.is_authenticated"
IS_LONG: Final = "tauraft.is_long"  # the request waits or streams, and is cancelled if its connection is closed
# The key that a connection sets there once the whole request has arrived, so that reading it cannot block.
HAS_ARRIVED: Final = "tauraft.has_arrived"


# Requests are parsed with h11. httptools would save about 0.1 ms per request, but it is another compiled dependency,
# and uvicorn does not limit the size of headers when it uses httptools.
#
# A response's headers and body are sent separately. Combining them into one system call is not measurably faster.
class Connection(H11Protocol):
    """An HTTP connection that evicts another one if there are more than ``most``."""

    most = MOST_CONNECTIONS
    since: float

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.since = self.loop.time()
        # uvicorn's option of this name would also remove the access log of an application that runs on uvicorn.
        self.access_log = False
        super().connection_made(transport)
        if len(self.connections) > self.most:
            everyone: Any = self.connections  # all of them are instances of this class
            strangers = sum(not one._has(IS_AUTHENTICATED) for one in everyone)
            # New connections are strangers too, so they need some room even if idle callers could fill it all.
            spares_callers = strangers > self.most // 8
            evicted = min(everyone, key=lambda one: one._claim(spares_callers))
            self.connections.discard(evicted)
            evicted.transport.abort()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self.cycle is not None and not self.cycle.more_body:
            scope: Any = self.cycle.scope
            scope[HAS_ARRIVED] = True

    def shutdown(self) -> None:
        """Shut this connection down. If its request is a long wait or a stream, close it without waiting.

        The client then retries at another member.
        """
        if self._has(IS_LONG) and not self.cycle.response_complete:
            self.transport.abort()
        else:
            super().shutdown()

    def _has(self, mark: str) -> bool:
        return self.scope is not None and mark in self.scope

    def _claim(self, spares_callers: bool) -> tuple[bool, bool, float]:
        """Return a sort key for evicting connections. Those with an authenticated request in progress go last."""
        is_caller = self._has(IS_AUTHENTICATED)
        return is_caller and not self.cycle.response_complete, is_caller == spares_callers, self.since


class TlsConnection(Connection):
    """A connection that starts TLS itself, so that it is counted and can be evicted during the handshake.

    If asyncio did the handshake, we would learn of a connection only after it. Peers that never finish the handshake
    could then use up all file descriptors.
    """

    tls: ssl.SSLContext
    _early: list[bytes] | None  # what was decrypted before ``start_tls`` returned; None from then on

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._early = []
        transport.pause_reading()
        super().connection_made(transport)
        self._handshake = self.loop.create_task(self._start_tls(transport))

    def data_received(self, data: bytes) -> None:
        if self._early is None:
            super().data_received(data)
        else:
            self._early.append(data)

    def shutdown(self) -> None:
        """Shut down without waiting for the peer to finish the handshake or to confirm the TLS shutdown."""
        if self.cycle is None or self.cycle.response_complete:
            self.transport.abort()
        else:
            super().shutdown()

    async def _start_tls(self, plain: asyncio.Transport) -> None:
        secure = None
        if not plain.is_closing():
            with suppress(OSError):
                secure = await self.loop.start_tls(
                    plain, self, self.tls, server_side=True, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
                )
        if secure is None or plain.is_closing():
            self.connections.discard(self)
            plain.abort()
            return
        H11Protocol.connection_made(self, secure)
        early, self._early = self._early, None
        if early:
            self.data_received(b"".join(early))


def connection_class(most: int, tls: ssl.SSLContext | None) -> type[Connection]:
    """Return a subclass of ``Connection`` that has ``most`` and ``tls`` as class attributes.

    uvicorn creates the connection objects itself, so we cannot pass these settings to the constructor.
    """
    return type("Connection", (Connection if tls is None else TlsConnection,), {"most": most, "tls": tls})
