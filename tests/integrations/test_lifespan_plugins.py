"""Tests that a plugin's ``ApplicationWork`` follows the application inside ``lifespan``, and that other work does not."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import anyio
import pytest

pytest.importorskip("starlette", reason="needs the package starlette")

import tauraft
from tauraft.handle import ApplicationPhase, AsyncApplicationWork, AsyncBackgroundWork, AsyncHolder
from tauraft.testing import AsyncMemoryCluster
from tauraft_integrations.starlette import lifespan
from tests.async_tests import on_both_backends

WHOLE_LIFE = ["startup", "on_start", "opened", "up", "on_up", "serving", "draining", "shutdown", "closed"]


class Follower(AsyncApplicationWork):
    def __init__(self, holder: AsyncHolder) -> None:
        super().__init__(holder)
        self.steps: list[str] = []

    async def on_start(self) -> None:
        await anyio.lowlevel.checkpoint()
        self.steps.append("on_start")

    async def on_up(self) -> None:
        self.steps.append("on_up")

    def on_phase(self, phase: ApplicationPhase) -> None:
        assert phase == self.holder.application_phase()
        self.steps.append(phase)


def new_cluster(shutdown_timeout: float = 600) -> tauraft.AsyncCluster:
    return tauraft.AsyncCluster("/raft/web", storage="memory", expect=1, shutdown_timeout=shutdown_timeout)


async def serve(cluster: Any, steps: list[str]) -> None:
    async def inside(_: object) -> AsyncIterator[None]:
        steps.append("opened")
        yield
        steps.append("closed")

    async with lifespan(cluster, inside)(None):
        steps.append("serving")


@on_both_backends
async def test_work_is_up_only_between_the_startup_and_the_shutdown_of_each_lifespan() -> None:
    cluster = new_cluster()
    work = cluster.background(Follower)
    for _ in range(2):
        await serve(cluster, work.steps)
    assert work.steps == WHOLE_LIFE * 2


@on_both_backends
async def test_work_that_the_startup_creates_is_up_before_the_application_serves() -> None:
    cluster = new_cluster()

    async def inside(_: object) -> AsyncIterator[None]:
        cluster.background(Follower)
        yield

    async with lifespan(cluster, inside)(None):
        assert cluster.background(Follower).steps == ["startup", "on_start", "up", "on_up"]


@on_both_backends
async def test_work_that_the_shutdown_creates_is_never_up() -> None:
    cluster = new_cluster()

    async def inside(_: object) -> AsyncIterator[None]:
        yield
        await cluster.background(Follower).tasks.settled()

    async with lifespan(cluster, inside)(None):
        pass
    assert cluster.background(Follower).steps == ["shutdown", "on_start"]


@on_both_backends
async def test_work_is_not_up_after_a_failed_startup_until_a_plain_start() -> None:
    cluster = new_cluster()
    work = cluster.background(Follower)
    with pytest.raises(ZeroDivisionError):
        async with lifespan(cluster, lambda _: 1 / 0)(None):
            pass
    async with cluster:
        assert work.steps == ["startup", "on_start", "shutdown", "up", "on_start", "on_up"]


@on_both_backends
async def test_the_shutdown_waits_until_the_work_is_no_longer_busy() -> None:
    class Busy(Follower):
        def is_busy(self) -> bool:
            self.steps.append("asked")
            return self.steps.count("asked") < 3

    cluster = new_cluster()
    work = cluster.background(Busy)
    await serve(cluster, work.steps)
    assert work.steps[-6:] == ["draining", "asked", "asked", "asked", "shutdown", "closed"]


@on_both_backends
async def test_failing_hooks_are_logged_once_each_and_do_not_prevent_the_shutdown(caplog: Any) -> None:
    class Failing(AsyncApplicationWork):
        def on_phase(self, phase: ApplicationPhase) -> None:
            if phase == "draining":
                raise KeyError(phase)

        def is_busy(self) -> bool:
            raise KeyError("busy")

    class Stuck(Follower):
        def is_busy(self) -> bool:
            return True

    cluster = new_cluster(shutdown_timeout=0.1)
    cluster.background(Failing)
    work = cluster.background(Stuck)
    await serve(cluster, work.steps)
    assert work.steps == WHOLE_LIFE
    assert (caplog.text.count("Failing.on_phase failed"), caplog.text.count("Failing.is_busy failed")) == (1, 1)


@on_both_backends
async def test_a_failed_on_up_fails_the_startup() -> None:
    class Failing(AsyncApplicationWork):
        async def on_up(self) -> None:
            raise KeyError("up")

    cluster, steps = new_cluster(), list[str]()
    cluster.background(Failing)
    with pytest.raises(KeyError):
        await serve(cluster, steps)
    assert (steps, cluster.state) == (["opened"], "stopped")


@on_both_backends
async def test_other_background_work_keeps_its_own_methods_with_the_names_of_the_hooks() -> None:
    steps: list[str] = []
    names = set(dir(AsyncApplicationWork)) - set(dir(AsyncBackgroundWork))
    assert names >= {"on_phase", "on_up", "is_busy"}
    own = {name: lambda *_, name=name: steps.append(name) for name in names}
    cluster = new_cluster()
    cluster.background(type("Own", (AsyncBackgroundWork,), own))
    await serve(cluster, steps)
    assert steps == ["opened", "serving", "closed"]


@on_both_backends
async def test_a_lifespan_that_refuses_a_running_cluster_leaves_its_work_up() -> None:
    async with new_cluster() as cluster:
        with pytest.raises(tauraft.TauraftError):
            await serve(cluster, [])
        assert cluster.application_phase() == "up"


@on_both_backends
async def test_advance_does_not_wait_for_the_timer_of_a_startup_that_has_ended(caplog: Any) -> None:
    async def inside(_: object) -> AsyncIterator[None]:
        yield

    cluster = AsyncMemoryCluster()
    cluster.cron("@yearly", name="job")(lambda tick: None)
    async with lifespan(cluster, inside)(None):
        await anyio.to_thread.run_sync(cluster.advance, 1)
    assert "simulated time has waited" not in caplog.text
