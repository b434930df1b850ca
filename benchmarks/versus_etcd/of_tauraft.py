"""Nodes that run ``tauraft up``, and an ``AsyncClient`` that reaches them over TCP."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Final

from benchmarks.versus_etcd.servers import FOUNDERS, NEWCOMER, VALUE, Connection, HttpRequest, Servers
from tauraft import AsyncClient

NAMESPACE: Final = "/raft/versus"


class TauraftServers(Servers):
    name = "tauraft"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._addresses = [f"127.0.0.1:{port}" for port in self.ports[: NEWCOMER + 1]]

    def command(self, node: int) -> list[str]:
        return [
            *(sys.executable, "-m", "tauraft", "up", NAMESPACE, "--preset=local", "--expect=3", f"--label={node}"),
            f"--data-dir={self.directory / str(node)}",
            f"--listen={self._addresses[node]}",
            *(f"--peer={self._addresses[founder]}" for founder in FOUNDERS),
            *[f"--http=127.0.0.1:{self.ports[NEWCOMER + 1 + node]}"] * self.serves_http,
        ]

    def http_put(self, node: int) -> tuple[int, Callable[[str], HttpRequest]]:
        token = subprocess.check_output([sys.executable, "-m", "tauraft", "key", "token"], text=True).strip()

        def request(key: str) -> HttpRequest:
            body = json.dumps({"value": VALUE.decode()}).encode()
            return "PUT", f"/v1/kv/{key}", body, {"Authorization": f"Bearer {token}"}

        return self.ports[NEWCOMER + 1 + node], request

    def environment(self) -> dict[str, str]:
        return {"TAURAFT_STATE_DIR": str(self.directory / "state")}

    @asynccontextmanager
    async def connect(self, first: int) -> AsyncIterator[Connection]:
        addresses = [self._addresses[(first + step) % len(FOUNDERS)] for step in FOUNDERS]
        async with AsyncClient(NAMESPACE, addresses, session_ttl=60, timeout=60) as client:
            yield _Connection(client)

    async def leadership(self) -> tuple[int, int] | None:
        async with self._local_client(FOUNDERS[0]) as client:
            status = await client.status()
        return (int(status.leader.label), status.term) if status.leader and status.leader.label else None

    async def has_key(self, node: int, key: str) -> bool:
        async with self._local_client(node) as client:
            return await client.kv.get(key, consistency="stale") is not None

    async def admit_newcomer(self) -> None:
        """Do nothing, because a node joins by itself."""

    def _local_client(self, node: int) -> AsyncClient:
        return AsyncClient(NAMESPACE, data_dir=self.directory / str(node), stale=True, timeout=2.0)


class _Connection:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def put(self, key: str, value: bytes) -> None:
        await self._client.kv.put(key, value)

    put_somewhere = put  # the client finds another node by itself

    async def put_all(self, keys: Sequence[str], value: bytes) -> None:
        async with self._client.kv.batch() as batch:
            for key in keys:
                batch.put(key, value)

    async def get(self, key: str) -> bytes | None:
        entry = await self._client.kv.get(key)
        return None if entry is None else entry.value

    def lock(self, name: str) -> AbstractAsyncContextManager[object]:
        return self._client.lock(name)
