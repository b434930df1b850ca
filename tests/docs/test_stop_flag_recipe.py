"""Tests the recipe "Stopping with a flag" in docs/reference/shutdown.md, and the faults that it avoids."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

pytest.importorskip("fastapi", reason="needs the package fastapi")

from tauraft_integrations.starlette import lifespan
from tests.docs.recipes import load_recipe
from tests.polling import until

pytestmark = [pytest.mark.slow, pytest.mark.backend("asyncio")]

SHORT_S = 2
DEADLINE_S = 30


class Mailer:
    """The page's application. With ``is_late``, it sets its flag in the lifespan that it passes to tauraft instead."""

    def __init__(self, is_late: bool) -> None:
        self.page = load_recipe("reference/shutdown.md", "stopping.set()")
        self.cluster = self.page.cluster
        self.mail = self.cluster.queue("mail")
        self._lifespan = lifespan(self.cluster, self._set_flag_late) if is_late else self.page.outer
        self.stop_s = 0.0

    @asynccontextmanager
    async def _set_flag_late(self, _: object) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.page.send_batches())
            yield
            self.page.stopping.set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.timeout(DEADLINE_S), self._lifespan(self.page.app):
            yield
            began_s = time.monotonic()
        self.stop_s = time.monotonic() - began_s

    async def until_stopping(self) -> None:
        await until(lambda: self.page.stopping.is_set() or self.cluster._caller.work.claim_gate.is_draining)


@pytest.fixture
def make_mailer(monkeypatch: pytest.MonkeyPatch) -> Callable[[bool], Mailer]:
    def make(is_late: bool) -> Mailer:
        monkeypatch.setenv("TAURAFT_STORAGE", "memory")
        # A recipe that waited for its timeout would miss the test's deadline.
        monkeypatch.setenv("TAURAFT_SHUTDOWN_TIMEOUT", str(SHORT_S if is_late else 600))
        return Mailer(is_late)

    return make


both_ways = pytest.mark.parametrize("is_late", [False, True], ids=["as printed", "late flag"])


@both_ways
async def test_a_busy_worker_gets_one_more_item_only_with_a_late_flag(make_mailer: Any, is_late: bool) -> None:
    mailer = make_mailer(is_late)
    send, sizes = mailer.page.send, []

    async def send_until_the_stop(batch: list[Any]) -> None:
        sizes.append(len(batch))
        if len(sizes) == 1:
            await mailer.until_stopping()
        await send(batch)

    mailer.page.send = send_until_the_stop
    async with mailer.running():
        await mailer.mail.put_many(["mail"] * 25)
        await until(lambda: sizes)
    assert sizes == ([20, 1] if is_late else [20])


@both_ways
async def test_collected_claims_delay_the_stop_only_with_a_late_flag(make_mailer: Any, is_late: bool) -> None:
    mailer = make_mailer(is_late)
    send, sent = mailer.page.send, []

    async def send_and_record(batch: list[Any]) -> None:
        await send(batch)
        sent.extend(job.body for job in batch)

    async def put_during_the_stop() -> None:
        await mailer.until_stopping()
        await mailer.mail.put("second")

    mailer.page.send = send_and_record
    async with asyncio.TaskGroup() as tasks, mailer.running():
        await mailer.mail.put("first")
        await until(mailer.cluster._caller.work.claimants)
        tasks.create_task(put_during_the_stop())  # it reaches a call of ``claim`` that began before the stop
    assert sent == [b"first", b"second"]
    if is_late:
        assert mailer.stop_s >= SHORT_S


@both_ways
async def test_a_job_delays_the_stop_only_with_a_late_flag(make_mailer: Any, is_late: bool) -> None:
    mailer = make_mailer(is_late)
    async with mailer.running():
        await mailer.cluster.schedules.trigger("tidy")
        while not any(row.started for row in await mailer.cluster.schedules.history("tidy")):
            await asyncio.sleep(0.01)
    if is_late:
        assert mailer.stop_s >= SHORT_S
