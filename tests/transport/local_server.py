"""Serves a namespace on a local socket."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import anyio

from tauraft.transport.local_socket import LocalSocketServer, LocalStream, Wants

NAMESPACE = "/raft/local"


async def echo(stream: LocalStream, namespace: str) -> None:
    while True:
        for frame in await stream.receive():
            stream.send(frame)


@asynccontextmanager
async def served(
    directory: Path,
    handler: Callable[[LocalStream, str], Awaitable[None]] = echo,
    refuse: Callable[[str, Wants], None] = lambda namespace, wants: None,
) -> AsyncIterator[tuple[str, anyio.abc.TaskGroup]]:
    directory.chmod(0o700)
    path = str(directory / "socket")
    server = LocalSocketServer(path, "own-peer-id")
    server.serve(NAMESPACE, handler)
    server.refuse = refuse
    async with anyio.create_task_group() as tasks:
        await tasks.start(server.run)
        yield path, tasks
        tasks.cancel_scope.cancel()
