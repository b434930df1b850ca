"""A ``BackupStorage`` in memory, which can be slow, unreachable or full, and keeps whatever a broken upload has sent."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import trio

from tauraft.node.backups.catalog import Listing
from tauraft.node.backups.storage import StorageProblem


class MemoryBackupStorage:
    url = "memory://backups"

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.is_down = False
        self.capacity_bytes = math.inf
        self.delay_s: Callable[[], float] = lambda: 0.01  # the duration of each request

    @property
    def location(self) -> str:
        return self.url

    @property
    def sizes(self) -> Listing:
        return {name: len(data) for name, data in self.files.items()}

    async def list(self) -> Listing:
        await self._request()
        return self.sizes

    async def read(self, name: str, sink: Callable[[bytes], object]) -> bool:
        await self._request()
        if name in self.files:
            sink(self.files[name])
        return name in self.files

    async def write(self, name: str, pieces: Iterable[bytes]) -> None:
        data = b"".join(pieces)
        # A large file appears in two steps, as on a file system.
        for part in (data[: len(data) // 2], data) if name.endswith(".tar") else (data,):
            await self._request()
            if len(part) + sum(len(one) for other, one in self.files.items() if other != name) > self.capacity_bytes:
                raise StorageProblem(f"{self.url} is full")
            self.files[name] = part
        await self._request()  # the answer may be lost, too

    async def delete(self, name: str) -> None:
        await self._request()
        self.files.pop(name, None)

    def hurry(self) -> None:
        pass

    async def _request(self) -> None:
        await trio.sleep(self.delay_s())
        if self.is_down:
            raise StorageProblem(f"{self.url} cannot be reached")
