"""Tests the manual's recipes for code that goes on after a hold is lost, each with and without its remedy."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from typing import Any

import anyio
import pytest

import tauraft
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tests.async_tests import on_both_backends
from tests.docs.recipes import load_recipe
from tests.facade.facades import awaited, end_session
from tests.polling import until
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.slow

SHIELD = "anyio.move_on_after(5, shield=True)"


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


@on_both_backends
async def test_a_lost_leader_finishes_its_shielded_cleanup_and_campaigns_again() -> None:
    page = load_recipe("primitives/elections.md", SHIELD)
    assert await steps_around_a_lost_term(page) == ["Polling", "Disconnected", "Polling"]


@on_both_backends
async def test_without_the_shield_a_lost_leaders_cleanup_is_cancelled() -> None:
    page = load_recipe("primitives/elections.md", SHIELD, replacing=(SHIELD, "anyio.move_on_after(5)"))
    assert await steps_around_a_lost_term(page) == ["Polling", "Polling"]


@pytest.mark.backend("asyncio")
async def test_a_lost_leader_does_not_wait_for_a_cleanup_in_asyncios_shield() -> None:
    page = load_recipe("primitives/elections.md", SHIELD, replacing=(SHIELD, "anyio.move_on_after(5)"))
    cleanup = asyncio.get_running_loop().create_future()  # if ``lead`` waited for it, it would need the whole 5 s
    page.disconnect = lambda: asyncio.shield(cleanup)
    with anyio.fail_after(4):
        assert await steps_around_a_lost_term(page) == ["Polling", "Polling"]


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


@pytest.mark.parametrize("is_fenced", [True, False], ids=["as printed", "unfenced"])
def test_a_dependency_that_has_lost_its_lock_can_write_unless_it_is_fenced(is_fenced: bool) -> None:
    fastapi = pytest.importorskip("fastapi", reason="needs the package fastapi")
    from fastapi.testclient import TestClient

    unfenced = ("cluster.fenced(hold.token).put", "cluster.kv.put")
    with tauraft.Cluster("/raft/cart", storage="memory") as cluster:
        page = load_recipe(
            "reference/lost-holds.md", "def cart()", replacing=None if is_fenced else unfenced, cluster=cluster
        )
        app, cart = fastapi.FastAPI(), fastapi.Depends(page.cart)

        @app.post("/")
        def add(items: Any = cart) -> None:
            items.append("book")
            cluster.lock("cart").break_("the request hangs")

        with pytest.raises(tauraft.NotHolder if is_fenced else tauraft.LockLost), TestClient(app) as client:
            client.post("/")
        assert (cluster.kv.get("cart") is None) == is_fenced


@pytest.mark.parametrize(("timeout", "error"), [("0.1", tauraft.WaitTimeout), ("None", tauraft.Deadlock)])
def test_a_second_request_in_the_holders_thread_waits_only_with_a_timeout(timeout, error) -> None:
    with tauraft.Cluster("/raft/cart", storage="memory") as cluster:
        replacing = "timeout=10", f"timeout={timeout}"
        page = load_recipe("reference/lost-holds.md", "def cart()", replacing=replacing, cluster=cluster)
        with closing(page.cart()) as first:
            next(first)
            with pytest.raises(error):
                next(page.cart())
