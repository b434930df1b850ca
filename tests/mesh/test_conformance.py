"""The transport on py-libp2p hosts passes the public suite."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest

from tauraft.testing import check_transport
from tauraft.transport.transport import Transport
from tests.mesh.hosts import LOOPBACK, stock_host
from tests.transport.harnesses import private_key

KEY = bytes(range(32))


class OnStockHosts:
    def __init__(self, keys: tuple[bytes, ...] = (KEY,)) -> None:
        self._keys = keys

    @asynccontextmanager
    async def start(self, name: str) -> AsyncIterator[Transport]:
        from tauraft.server.mesh.transport import MeshTransport

        async with (
            stock_host(name) as host,
            MeshTransport(private_key(name), random=Random(name), host=host, encryption_keys=self._keys) as transport,
        ):
            yield transport


class OnOwnHosts:
    def start(self, name: str) -> Transport:
        from tauraft.server.mesh.transport import MeshTransport

        return MeshTransport(private_key(name), random=Random(name), listen=[LOOPBACK], encryption_keys=[KEY])


@pytest.mark.slow
@pytest.mark.parametrize(
    "harness", [OnStockHosts, lambda: OnStockHosts(keys=()), OnOwnHosts], ids=["stock", "stock-no-key", "own"]
)
def test_the_transport_meets_its_contract(harness) -> None:
    check_transport(harness)
