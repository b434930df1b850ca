"""Limits the number of HTTP connections, because anyone may open one and each uses a file descriptor of the node.

A new connection is always accepted and the oldest one is evicted, so that a supervisor's `/livez` request is always
answered. Browsers reconnect automatically.
"""

from __future__ import annotations

import asyncio
from operator import attrgetter
from typing import Any, Final

from uvicorn.protocols.http.h11_impl import H11Protocol

# Processes are often limited to 1,024 open files, and a node that cannot open its own files stops.
MOST_CONNECTIONS: Final = 256
BACKLOG: Final = 64  # this many connections are accepted at once before any is evicted


class Connection(H11Protocol):
    """An HTTP connection that records when it was opened, and evicts the oldest connection if there are too many."""

    since: float

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.since = self.loop.time()
        super().connection_made(transport)
        if len(self.connections) > MOST_CONNECTIONS:
            everyone: Any = self.connections  # all of them are instances of this class
            oldest = min(everyone, key=attrgetter("since"))
            self.connections.discard(oldest)
            oldest.transport.abort()
