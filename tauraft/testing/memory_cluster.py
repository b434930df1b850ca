"""A single-member cluster in memory whose time the test controls, for testing applications that use tauraft."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from random import Random
from typing import Self

from tauraft.config import SHUTDOWN_TIMEOUT_S, ClusterOptions, value_set_outside
from tauraft.config.sources import is_set_outside
from tauraft.facade.cluster import UNSET, AsyncCluster
from tauraft.testing.idle_time import IdleTime
from tauraft.testing.stepped_engine import SteppedEngine


class AsyncMemoryCluster(AsyncCluster):
    """A real cluster with one member, which keeps its data in memory and starts in milliseconds.

    Time stands still for locks, leases, timeouts, cron jobs and queues until you call ``advance``. A call that has to
    wait therefore blocks until another task or thread advances the time. Pass ``timeout=0`` to fail instead.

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
        session_ttl: float | timedelta = 10,
        timeout: float | timedelta = 10,
        shutdown_timeout: float | timedelta = SHUTDOWN_TIMEOUT_S,
        label: str | None = None,
    ) -> None:
        super().__init__(
            namespace,
            storage="memory",
            plugins=plugins,
            session_ttl=session_ttl,
            timeout=timeout,
            shutdown_timeout=shutdown_timeout,
            label=label,
            backup_url=None,  # a test must not use the backups that the application's configuration names
            disposable=False,
            key_file=None if _is_key_file_missing() else UNSET,
        )
        self._stepped: SteppedEngine | None = None

    def _options_to_open(self) -> ClusterOptions:
        """Keep the keys, but do not poll their file, because no time is skipped while that task has a deadline."""
        return replace(super()._options_to_open(), key_file=None)

    async def start(self, timeout: float | timedelta | None = None, *, waits_for_plugins: bool = False) -> Self:
        if self._begin_anew() or self._stepped is None:
            self._stepped = self._caller.lifecycle.own_engine = SteppedEngine(
                passes_in_calls=False, entropy=Random(0).randbytes
            )
            self._stepped.skip_idle = IdleTime(self._caller, self._stepped.time).skip
            self._stepped.start()
        try:
            return await super().start(timeout, waits_for_plugins=waits_for_plugins)
        except BaseException:
            self._stepped.stop()
            raise

    async def close(self, timeout: float | timedelta | None = None) -> None:
        await super().close(timeout)
        if self._stepped is not None:
            self._stepped.stop()

    async def _before_session_ends(self) -> None:
        """Let simulated time pass while the cluster closes, because ending a session with many locks takes time."""
        if self._stepped is not None and not self._caller.is_forked:
            self._stepped.begin_closing()

    def advance(self, seconds: float | timedelta) -> None:
        """Let ``seconds`` pass. Everything that becomes due in that time happens, in order, before the call returns.

        Time in which nothing is due is skipped, so the cost depends on the number of timers, jobs and renewals of holds.

        Time stands still while a cron job, a callback or another thread's work on a claim or a lock is running, unless
        that code waits for the cluster. So that code may hang on purpose, time passes without it after 5 real seconds
        or its own timeout, and after 1 second if it waits on an event or a queue.

        Tasks cannot run while this call blocks their event loop. To let the jobs of an async cluster run, call it in a
        worker thread, for example with ``to_thread``.

        Raises ``ValueError`` if ``seconds`` is negative.
        """
        self._caller.engine.must_be_usable()
        assert self._stepped is not None
        self._stepped.advance(seconds)


def _is_key_file_missing() -> bool:
    """Return whether the application's configuration names a key file that this host lacks, such as production's."""
    path = None if is_set_outside("encryption_key") else value_set_outside("key_file")
    return path is not None and not os.path.exists(path)
