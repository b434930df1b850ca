"""Bounds the connections of the HTTP server, which anybody may open: each takes one of the files that the node's process may open.

There is always room for a new one, so that a supervisor's `/livez` is answered: the oldest is evicted. Browsers connect again by themselves.
"""

from __future__ import annotations

import asyncio
from operator import attrgetter
from typing import Any, Final

from uvicorn.protocols.http.h11_impl import H11Protocol

MOST_CONNECTIONS: Final = 256  # a process may often open 1,024 files, and a node that cannot open its own ends
BACKLOG: Final = 64  # as many are accepted at once, before any is evicted


class Connection(H11Protocol):
    """One that knows its age."""

    since: float

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.since = self.loop.time()
        super().connection_made(transport)
        if len(self.connections) > MOST_CONNECTIONS:
            everyone: Any = self.connections  # all of this class
            oldest = min(everyone, key=attrgetter("since"))
            self.connections.discard(oldest)
            oldest.transport.abort()
