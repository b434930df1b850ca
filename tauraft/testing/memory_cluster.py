"""A cluster of one, in memory, whose time moves only when told: for tests of what an application does with tauraft."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Self

from tauraft.facade.cluster import AsyncCluster
from tauraft.testing.stepped_engine import SteppedEngine


class AsyncMemoryCluster(AsyncCluster):
    """``AsyncCluster(storage="memory")`` with real semantics, started in milliseconds.

    Locks, leases, time-outs, cron and queues see no other time than what ``advance`` gives them, so a wait that is not over
    goes on until somebody else advances.  Ask with ``timeout=0`` where nothing may be waited for.

        async with AsyncMemoryCluster() as cluster:
            await cluster.kv.put("k", b"v", ttl=30)
            cluster.advance(31)
            assert await cluster.kv.get("k") is None
    """

    def __init__(
        self,
        namespace: str = "/raft/test",
        *,
        plugins: Sequence[object] = (),
        session_ttl: float = 10,
        timeout: float = 10,
        label: str | None = None,
    ) -> None:
        super().__init__(
            namespace, storage="memory", plugins=plugins, session_ttl=session_ttl, timeout=timeout, label=label
        )
        self._stepped: SteppedEngine | None = None

    async def start(self, timeout: float | None = None, *, waits_for_plugins: bool = False) -> Self:
        if self._begin_anew() or self._stepped is None:
            self._stepped = self._caller.own_engine = SteppedEngine(passes_in_calls=False, entropy=Random(0).randbytes)
            self._stepped.start()
        try:
            return await super().start(timeout, waits_for_plugins=waits_for_plugins)
        except BaseException:
            self._stepped.stop()
            raise

    async def close(self, timeout: float | None = None) -> None:
        await super().close(timeout)
        if self._stepped is not None:
            self._stepped.stop()

    async def _leave(self) -> None:
        """The end of a session that holds hundreds of things takes some time, and nobody advances any more."""
        await super()._leave()
        if self._stepped is not None and not self._caller.is_forked:
            self._stepped.begin_closing()

    def advance(self, seconds: float) -> None:
        """Let ``seconds`` pass: everything due on the way happens, in order, before it returns. Raises ``ValueError`` below 0."""
        self._caller.engine.must_be_usable()
        assert self._stepped is not None
        self._stepped.advance(seconds)
