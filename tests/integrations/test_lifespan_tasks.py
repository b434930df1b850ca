"""Tests a ``lifespan`` that begins in one task and ends in another, as it does in the fixtures of test frameworks."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import unittest
from contextlib import asynccontextmanager, nullcontext

import anyio
import pytest

pytest.importorskip("starlette", reason="needs the package starlette")

import tauraft
from tauraft_integrations.starlette import lifespan
from tests.polling import until

KEPT_OPEN = {
    "nothing": lambda cluster: nullcontext(),
    "a task group": lambda cluster: asyncio.TaskGroup(),
    "a lock": lambda cluster: cluster.lock("server"),
}
each_application = pytest.mark.parametrize("kept_open", KEPT_OPEN.values(), ids=KEPT_OPEN)


def application(steps, kept_open=KEPT_OPEN["nothing"], **options):
    cluster = tauraft.AsyncCluster("/raft/web", storage="memory", expect=1, **options)

    @asynccontextmanager
    async def inside(_):
        async with kept_open(cluster):
            yield
            await cluster.kv.put("state", "stopped")
            steps.append("shutdown")

    return cluster, lifespan(cluster, inside)(None)


@each_application
@pytest.mark.parametrize("signals", [False, True])
@pytest.mark.backend("asyncio")
async def test_a_lifespan_can_end_in_another_task(kept_open, signals):
    cluster, running = application(steps := [], kept_open, signals=signals)
    await asyncio.create_task(running.__aenter__())
    await asyncio.create_task(running.__aexit__(None, None, None))
    assert steps == ["shutdown"] and cluster.state == "stopped"


@pytest.mark.dependency_internals
@pytest.mark.backend("asyncio")
async def test_the_startup_and_the_shutdown_can_each_have_a_cancel_scope():
    _, running = application(steps := [])
    with anyio.fail_after(30):
        await running.__aenter__()
    with anyio.fail_after(30):
        await running.__aexit__(None, None, None)
    assert steps == ["shutdown"]


@each_application
@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.backend("asyncio")
async def test_a_cancelled_stop_in_another_task_runs_the_shutdown_within_the_time_limit(kept_open, hangs):
    @asynccontextmanager
    async def slow(cluster):
        async with kept_open(cluster):
            yield
            if hangs:
                await asyncio.sleep(600)

    async def work():
        async with cluster.queue("q").claim():
            await until(lambda: steps)

    cluster, running = application(steps := [], slow)
    await asyncio.create_task(running.__aenter__())
    await cluster.queue("q").put("item")
    worker = asyncio.create_task(work())
    await until(cluster._caller.work.claimants)
    cluster._caller.shutdown_timeout = 0.3 if hangs else 600
    stop = asyncio.create_task(running.__aexit__(None, None, None))
    await asyncio.sleep(0)
    assert cluster._caller.work.claim_gate.is_draining
    stop.cancel()
    await asyncio.wait([stop, worker], timeout=30)
    assert stop.cancelled() and steps == ["shutdown"] and cluster.state == "stopped"


def test_a_unittest_case_can_enter_a_lifespan_in_its_setup():
    class Case(unittest.IsolatedAsyncioTestCase):
        async def asyncSetUp(self):
            await self.enterAsyncContext(running)

        async def runTest(self):
            await cluster.kv.put("k", "v")

    cluster, running = application(steps := [])
    result = Case().run()
    assert (result.errors, result.failures, steps) == ([], [], ["shutdown"])


FIXTURE = """
import asyncio, contextlib, pytest, pytest_asyncio, tauraft
from fastapi import FastAPI
from tauraft_integrations.starlette import lifespan

cluster = tauraft.AsyncCluster("/raft/shop", storage="memory", expect=1)

async def send_receipts():
    while True:
        async with cluster.queue("receipts").claim(timeout=None):
            await cluster.counter("sent").add()

@contextlib.asynccontextmanager
async def background_work(app):
    async with asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(send_receipts())
        yield
        worker.cancel()

app = FastAPI(lifespan=lifespan(cluster, background_work))

@pytest_asyncio.fixture
async def running():
    async with app.router.lifespan_context(app):
        yield

@pytest.mark.asyncio
@pytest.mark.parametrize("address", ["ada@example.org", "bob@example.org"])
async def test_order(running, address):
    await cluster.queue("receipts").put(address)
"""


@pytest.mark.slow
@pytest.mark.counterpart
def test_a_fixture_of_pytest_asyncio_can_run_a_lifespan(tmp_path):
    (tmp_path / "test_shop.py").write_text(FIXTURE)
    # .ci/counterparts installs the plugin apart, because it would take over the async tests of this project.
    path = os.pathsep.join([os.environ["PYTEST_ASYNCIO_PACKAGES"], *sys.path])
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=tmp_path, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0 and "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.backend("asyncio")
async def test_a_lifespan_outlasts_the_loss_of_a_lock_that_only_signals():
    cluster, running = application(steps := [], lambda cluster: cluster.lock("server", on_loss="signal"))
    with pytest.raises(tauraft.LockLost):
        async with running:
            await cluster.lock("server").break_("a test")
            assert await cluster.counter("requests").add(1) == 1
    assert steps == ["shutdown"]
