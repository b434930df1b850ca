"""Starts members on py-libp2p hosts in this process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import tauraft
from tests.mesh.hosts import stock_host

NAMESPACE = "/raft/mesh"
TIMEOUT_S = 60


@pytest.fixture
def anyio_backend() -> str:
    return "trio"


def member(host: Any, directory: Path, namespace: str = NAMESPACE, **options: Any) -> tauraft.AsyncCluster:
    data_dir = directory / f"{str(host.get_id())[-8:]}{namespace.replace('/', '-')}"
    return tauraft.AsyncCluster(namespace, **{"host": host, "data_dir": data_dir, "preset": "local", **options})


def founder(host: Any, directory: Path, namespace: str = NAMESPACE, **options: Any) -> tauraft.AsyncCluster:
    return member(host, directory, namespace, force_bootstrap=True, **options)


@asynccontextmanager
async def started(*clusters: tauraft.AsyncCluster) -> AsyncIterator[tuple[tauraft.AsyncCluster, ...]]:
    try:
        async with trio.open_nursery() as nursery:
            for cluster in clusters:
                nursery.start_soon(cluster.start, TIMEOUT_S)
        yield clusters
    finally:
        async with trio.open_nursery() as nursery:
            for cluster in reversed(clusters):
                nursery.start_soon(cluster.close)


@asynccontextmanager
async def hosts(names: str) -> AsyncIterator[list[Any]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(stock_host(name)) for name in names]
