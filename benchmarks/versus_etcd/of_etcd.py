"""etcd nodes with their default settings, and the asyncio gRPC client ``aetcd`` with its lock recipe."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import aetcd

from benchmarks.versus_etcd.servers import (
    ATTEMPT_S,
    FOUNDERS,
    NEWCOMER,
    TIMEOUT_S,
    VALUE,
    Connection,
    HttpRequest,
    Servers,
)

# By default, gRPC waits a second or more before it redials a port that refused a connection. A subchannel pool for each
# client keeps a new client from inheriting that backoff.
_OPTIONS = {"grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0}


class EtcdServers(Servers):
    name = "etcd"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._peer_urls = [f"http://127.0.0.1:{port}" for port in self.ports[NEWCOMER + 1 :]]

    def command(self, node: int) -> list[str]:
        members = sorted({*FOUNDERS, node})
        return [
            *("etcd", f"--name={node}", f"--data-dir={self.directory / str(node)}", "--logger=zap", "--log-level=warn"),
            *(f"--{use}-client-urls=http://127.0.0.1:{self.ports[node]}" for use in ("listen", "advertise")),
            *(f"--{use}-peer-urls={self._peer_urls[node]}" for use in ("listen", "initial-advertise")),
            "--initial-cluster=" + ",".join(f"{member}={self._peer_urls[member]}" for member in members),
            f"--initial-cluster-state={'new' if node in FOUNDERS else 'existing'}",
        ]

    def http_put(self, node: int) -> tuple[int, Callable[[str], HttpRequest]]:
        def request(key: str) -> HttpRequest:
            body = json.dumps({"key": b64encode(key.encode()).decode(), "value": b64encode(VALUE).decode()}).encode()
            return "POST", "/v3/kv/put", body, {}

        return self.ports[node], request

    @asynccontextmanager
    async def connect(self, first: int) -> AsyncIterator[Connection]:
        connection = _Connection([self.ports[(first + step) % len(FOUNDERS)] for step in FOUNDERS])
        try:
            yield connection
        finally:
            await connection.client.close()

    async def leadership(self) -> tuple[int, int] | None:
        async with _client(self.ports[FOUNDERS[0]], 2.0) as client:
            status = await client.status()
        return None if status.leader is None else (int(status.leader.name), status.raft_term)

    async def has_key(self, node: int, key: str) -> bool:
        async with _client(self.ports[node], 2.0) as client:
            return await client.get(key.encode(), serializable=True) is not None

    async def admit_newcomer(self) -> None:
        async def add() -> object:
            async with _client(self.ports[FOUNDERS[0]], 10.0) as client:
                return await client.add_member([self._peer_urls[NEWCOMER]])

        await self.until(add, poll_s=0.5)  # etcd refuses until its members have been connected for five seconds


def _client(port: int, timeout_s: float) -> aetcd.Client:
    return aetcd.Client("127.0.0.1", port, timeout=timeout_s, options=_OPTIONS)


class EtcdServersWithSnapshot(EtcdServers):
    """etcd with frequent snapshots. With the default of one per 100,000 entries, a restart replays the whole log."""

    name = "etcd with a snapshot"

    def command(self, node: int) -> list[str]:
        return [*super().command(node), "--snapshot-count=1000"]


class _Connection:
    def __init__(self, ports: list[int]) -> None:
        self._ports = ports
        self.client = _client(ports[0], TIMEOUT_S)

    async def put(self, key: str, value: bytes) -> None:
        await self.client.put(key.encode(), value)

    async def put_somewhere(self, key: str, value: bytes) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                try:
                    return await asyncio.wait_for(self.put(key, value), ATTEMPT_S)
                except TimeoutError, aetcd.ClientError:
                    await self.client.close()
                    self._ports.append(self._ports.pop(0))
                    self.client = _client(self._ports[0], TIMEOUT_S)
                    await asyncio.sleep(0.005)

    async def put_all(self, keys: Sequence[str], value: bytes) -> None:
        await self.client.transaction([], [self.client.transactions.put(key.encode(), value) for key in keys], [])

    async def get(self, key: str) -> bytes | None:
        found = await self.client.get(key.encode())
        return None if found is None else bytes(found.value)

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[None]:
        lock = self.client.lock(name.encode(), ttl=60)
        if not await lock.acquire(timeout=TIMEOUT_S):
            raise TimeoutError(f"the lock {name} was not granted within {TIMEOUT_S:.0f} s")
        try:
            yield
        finally:
            await lock.release()
