"""Tests the manual's recipes for code that goes on after a hold is lost, each with and without its remedy."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import anyio
import pytest

import tauraft
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tests.docs.recipes import load_recipe
from tests.facade.facades import awaited, end_session
from tests.polling import until
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.slow


async def steps_around_a_lost_term(page: Any) -> list[str]:
    """Run the page's ``lead``, end its session, and return what it has printed when it leads again."""
    host, steps = MachineHost([*HOLDERS]), list[str]()
    page.print = steps.append
    async with awaited(host) as cluster, anyio.create_task_group() as tasks:
        tasks.start_soon(page.lead, cluster)
        await until(lambda: steps)
        end_session(host, cluster)
        await until(lambda: steps.count("Polling") == 2)
        seen = steps.copy()
        tasks.cancel_scope.cancel()
    return seen


@pytest.mark.backend("asyncio")
async def test_a_lost_leader_finishes_its_cleanup_and_campaigns_again() -> None:
    page = load_recipe("primitives/elections.md", "async def lead(")
    assert await steps_around_a_lost_term(page) == ["Polling", "Disconnected", "Polling"]


@pytest.mark.parametrize("is_fenced", [True, False], ids=["as printed", "unfenced"])
@pytest.mark.backend("asyncio")
async def test_the_tasks_of_a_lost_lease_can_write_unless_they_are_fenced(is_fenced: bool) -> None:
    unfenced = ("cluster.fenced(token).put", "cluster.kv.put")
    page = load_recipe("reference/lock-details.md", "async def report_all", replacing=None if is_fenced else unfenced)
    host, probing, is_lost = MachineHost([*HOLDERS, Fencing]), list[Any](), asyncio.Event()

    async def probe_until_the_loss(service: str) -> str:
        probing.append(asyncio.current_task())
        await is_lost.wait()
        return "up"

    page.probe = probe_until_the_loss
    async with awaited(host) as cluster:
        reporting, session = asyncio.create_task(page.report_all(cluster)), cluster.session
        await until(lambda: len(probing) == 2)
        end_session(host, cluster)
        await until(session.lost.is_set)
        is_lost.set()
        outcomes = await asyncio.gather(*probing, return_exceptions=True)
        with suppress(tauraft.NotHolder, tauraft.LockLost):
            await reporting
        assert [isinstance(outcome, tauraft.NotHolder) for outcome in outcomes] == [is_fenced, is_fenced]
        assert list(await cluster.kv.keys("health/")) == ([] if is_fenced else ["health/mail", "health/web"])
