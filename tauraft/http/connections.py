"""Limits the number of HTTP connections, because anyone may open one and each uses a file descriptor of the node.

At the limit, a new connection is still accepted and an older one is closed, so that a supervisor's `/livez` request is
always answered. The oldest connection without a valid token is closed first, so strangers cannot interrupt the JSON
API's callers. If that connection belongs to the web console, the browser reconnects automatically.

Each connection also sends its responses through ``unsent.py``, which bounds the memory that slow readers use.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from functools import partial
from typing import Any, Final

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from tauraft.errors import Overloaded
from tauraft.http.api import failures
from tauraft.http.api.endpoints import encode
from tauraft.http.unsent import SLICE_BYTES, Backlog, PacedResponse

# Processes are often limited to 1,024 open files, and a node cannot write without opening files of its own.
MOST_CONNECTIONS: Final = 256
BACKLOG: Final = 64  # this many connections are accepted at once before any is evicted
HANDSHAKE_TIMEOUT_S: Final = 10.0
READ_AT_SHUTDOWN_S: Final = 0.5  # less than the time after which the server cancels requests and logs an error

# The keys that the JSON API sets in a request's ASGI scope.
IS_AUTHENTICATED: Final = "tauraft.is_authenticated"  # its value is the name of the caller's token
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
    backlog: Backlog
    since: float

    @property
    def caller(self) -> str:
        scope: Any = self.scope
        return f"token {scope[IS_AUTHENTICATED]}" if IS_AUTHENTICATED in scope else f"host {(self.client or '?')[0]}"

    @property
    def is_full(self) -> bool:
        return self.flow.write_paused

    def abort(self) -> None:
        if self in self.connections:
            self.transport.abort()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.since = self.loop.time()
        # uvicorn's option of this name would also remove the access log of an application that runs on uvicorn.
        self.access_log = False
        self.app = partial(self._serve, self.config.loaded_app)
        super().connection_made(transport)
        if len(self.connections) > self.most:
            everyone: Any = self.connections  # all of them are instances of this class
            strangers = sum(not one._has(IS_AUTHENTICATED) for one in everyone)
            # New connections are strangers too, so they need some room even if idle callers could fill it all.
            spares_callers = strangers > self.most // 8
            evicted = min(everyone, key=lambda one: one._claim(spares_callers))
            self.connections.discard(evicted)
            evicted.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.app = self.config.loaded_app  # breaks a reference cycle, so that the buffers are freed at once
        self.backlog.remove(self)
        super().connection_lost(exc)

    async def _serve(self, application: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Run one request. Refuse a large read if its caller has not yet read the responses that it already has."""
        paced, is_refused = PacedResponse(self, self.backlog, send), False

        async def send_or_refuse(message: Message) -> None:
            nonlocal is_refused
            if is_refused:
                return
            # A write has already taken effect, so its response must not be replaced.
            if scope["method"] == "GET" and _is_large(message) and not self.backlog.has_capacity(self.caller):
                is_refused = True
                await _refusal()(scope, receive, paced.send)
            else:
                await paced.send(message)

        if self.is_full:  # the request is pipelined, and its response would wait in memory without being counted
            await self.flow.drain()
        try:
            await application(scope, receive, send_or_refuse)
        finally:
            # A stream can start an event after ``connection_lost``, and be cancelled before the event is sent. On an
            # open connection, the counted bytes may already belong to the next request.
            if self not in self.connections:
                self.backlog.remove(self)

    def _should_upgrade(self) -> bool:
        """Ignore an offer to change the protocol. uvicorn would log warnings, and Java offers HTTP/2 with each request."""
        return False

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self.cycle is not None and not self.cycle.more_body:
            scope: Any = self.cycle.scope
            scope[HAS_ARRIVED] = True

    def shutdown(self) -> None:
        """Shut this connection down. Do not wait for a long poll or a stream, and only briefly for a slow reader.

        The client then retries at another member.
        """
        if self._has(IS_LONG) and not self.cycle.response_complete:
            self.transport.abort()
        else:
            super().shutdown()
            self.loop.call_later(READ_AT_SHUTDOWN_S, self._abort_if_responding)

    def _abort_if_responding(self) -> None:
        if self.cycle is not None and self.cycle.response_started:
            self.abort()

    def _has(self, mark: str) -> bool:
        return self.scope is not None and mark in self.scope

    def _claim(self, spares_callers: bool) -> tuple[bool, bool, float]:
        """Return a sort key for evicting connections. Those with an authenticated request in progress go last.

        A request does not count as in progress while it waits for its client to read.
        """
        is_caller = self._has(IS_AUTHENTICATED)
        is_busy = is_caller and not self.cycle.response_complete and not self.is_full
        return is_busy, is_caller == spares_callers, self.since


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


def _is_large(message: Message) -> bool:
    """Return whether ``message`` starts a response whose body counts towards the backlog."""
    return any(name == b"content-length" and int(value) > SLICE_BYTES for name, value in message.get("headers", ()))


def _refusal() -> Response:
    error = Overloaded(
        "this caller has too many large responses that it has not read yet; read or close them, and then retry"
    )
    headers = {"Retry-After": "1", "Cache-Control": "no-store"}
    return Response(f"{encode(failures.body_of(error))}\n", 429, headers, "application/json")


def connection_class(most: int, tls: ssl.SSLContext | None) -> type[Connection]:
    """Return a subclass of ``Connection`` that has ``most``, ``tls`` and the server's backlog as class attributes.

    uvicorn creates the connection objects itself, so we cannot pass these settings to the constructor.
    """
    settings = {"most": most, "tls": tls, "backlog": Backlog()}
    return type("Connection", (Connection if tls is None else TlsConnection,), settings)
