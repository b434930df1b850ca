"""What a caller holds. ``_blocking.py`` is its sync version: ``tauraft twin src/acme_counter/handle.py`` writes it."""

from __future__ import annotations

from collections.abc import Iterable

from acme_counter.messages import COUNTS, Add, Additions, Get
from tauraft.handle import AsyncSubmitter, AsyncWatch, Frame, State, check_name


class AsyncAcmeCounter:
    """A number by name, 0 at first. ``cluster``: any AsyncCluster or AsyncClient. Made without I/O."""

    def __init__(self, cluster: AsyncSubmitter, name: str) -> None:
        self.name = check_name(name)
        self._cluster = cluster

    async def add(self, amount: int = 1, *, timeout: float | None = None) -> int:
        """Add ``amount`` once, and return the sum. Raises ``Refused`` (``too-large``), nothing changed."""
        return await self._cluster.submit(Add(self.name, amount), timeout=timeout)

    async def get(self, *, timeout: float | None = None) -> int:
        return await self._cluster.query(Get(self.name), timeout=timeout)

    async def additions(self, *, timeout: float | None = None) -> int:
        """How often it was added to. Raises ``InvalidCommand`` while the cluster runs version 1."""
        return await self._cluster.query(Additions(self.name), timeout=timeout)

    def watch(self) -> AsyncWatch[int]:
        """The sum when the watch is entered (``async with``), and then each new one."""
        return self._cluster.watch(COUNTS, key=self.name, with_state=True).map(_sums)


def _sums(found: Frame[str, int] | State[str, int]) -> Iterable[int]:
    if isinstance(found, State):
        return [total for _, total in found.rows] or [0]
    return [change.new or 0 for change in found.changes]
