"""Tests ``tick.lost.wait`` in both kinds of function that an async cluster object runs."""

from __future__ import annotations

import anyio
import pytest

import tauraft
from tauraft_plugins.cron.fsm import Cron
from tests.facade.facades import awaited
from tests.polling import until
from tests.server.service.machine_replica import MachineHost


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_plain_function_blocks_and_a_coroutine_function_awaits(backend: str) -> None:
    plain: list[object] = []
    coroutine: list[object] = []

    def block(tick: tauraft.AsyncTick) -> None:
        plain.extend(tick.lost.wait(timeout) for timeout in (0.01, 60))

    async def suspend(tick: tauraft.AsyncTick) -> None:
        coroutine.append(await tick.lost.wait(0.01))

    async def story() -> None:
        async with awaited(MachineHost([Cron])) as cluster:
            cluster.cron("@yearly", name="plain", run_now=True)(block)
            cluster.cron("@yearly", name="coroutine", run_now=True)(suspend)
            await until(lambda: plain and coroutine)
            await cluster.schedules.cancel("plain")
            await until(lambda: len(plain) == 2)

    anyio.run(story, backend=backend)
    assert (plain, coroutine) == ([False, True], [False])
