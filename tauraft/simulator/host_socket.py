"""Simulates a node's Unix socket on the in-memory network.

A simulated local client connects to the cluster's namespace with ``SOCKET`` appended, such as ``/raft/test/socket``.
"""

from __future__ import annotations

from typing import Any, Final

from tauraft.server.service.command_service import CommandService
from tauraft.transport.transport import MessageStream

SOCKET: Final = "/socket"  # appended to a namespace to form the socket's namespace


async def serve_socket(service: CommandService, stream: MessageStream) -> None:
    """Serve the client on ``stream`` as if it were a process on the node's host, identified by its peer name."""
    local: Any = _LocalStream(stream, service.peer_id)
    await service.serve_stream(local, presence=stream.peer_id)


class _LocalStream:
    is_local = True

    def __init__(self, stream: MessageStream, peer_id: str) -> None:
        self._stream = stream
        self.peer_id = peer_id

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
