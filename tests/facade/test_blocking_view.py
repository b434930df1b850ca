"""Tests ``cluster.blocking``, through which threads use an async cluster object."""

from __future__ import annotations

import threading
from contextlib import asynccontextmanager

import anyio
import pytest
from anyio.to_thread import run_sync

import tauraft
from tauraft import errors
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.handle import ApplicationWork
from tauraft.testing import AsyncMemoryCluster, MemoryCluster
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.async_tests import on_both_backends
from tests.facade.facades import awaited, end_session
from tests.server.service.machine_replica import MachineHost

pytestmark = on_both_backends


class Tally(FSM, name="acme.tally"):
    sums: Table[str, int]

    @applies
    def add(self, context: Context, name: str) -> int:
        self.sums[name] = self.sums.get(name, 0) + 1
        return self.sums[name]


class Recorder(ApplicationWork):
    """A plugin's background work, whose blocking hooks call the cluster."""

    def __init__(self, holder):
        super().__init__(holder)
        self.steps = []

    def on_start(self):
        self.steps.append(f"start {self.holder.submit(Tally.add('starts'))}")
        self.tasks.start(self.run)

    def run(self):
        while not self.tasks.is_closed:
            self.tasks.pause(600)
        self.has_ended = True

    def on_up(self):
        self.steps.append("up")

    def on_closing(self):
        self.steps.append("closing")

    def on_stop(self):
        self.steps.append("stop")


async def test_the_view_has_the_data_and_the_session_of_a_cluster_in_memory(monkeypatch):
    monkeypatch.setenv("TAURAFT_STORAGE", "memory")
    cluster = tauraft.AsyncCluster("/raft/view")
    view, sessions = cluster.blocking, set()
    for _ in range(2):  # the view follows a restart
        async with cluster:
            await run_sync(view.kv.put, "key", "value")
            hold = await run_sync(view.lock("x").acquire)
            assert (await cluster.kv.get("key")).value == b"value"
            assert (await cluster.lock("x").info()).token == hold.token
            assert view.session.id == cluster.session.id and cluster.blocking is view
            sessions.add(cluster._caller)
        assert hold.lost.is_set()
        with pytest.raises(errors.AlreadyClosed):
            await run_sync(view.kv.get, "key")
    assert len(sessions) == 2


async def test_the_view_of_a_client_reaches_its_cluster(tmp_path):
    async with (
        tauraft.AsyncCluster("/raft/view", data_dir=tmp_path, expect=1) as cluster,
        tauraft.AsyncClient("/raft/view", data_dir=tmp_path) as client,
    ):
        await run_sync(client.blocking.counter("visits").add)
        assert await cluster.counter("visits").get() == 1


async def test_the_view_follows_the_test_clock():
    async with AsyncMemoryCluster() as cluster:
        hold = await run_sync(cluster.blocking.lock("x", ttl=30, renew=False).acquire)
        cluster.advance(20)
        hold.check()
        cluster.advance(11)
        assert hold.lost.is_set() and not await cluster.lock("x").locked()


async def test_a_thread_of_a_lost_block_cannot_write_through_the_view():
    host = MachineHost(HOLDERS)

    def write(hold):
        end_session(host, cluster)
        assert tauraft.Signal(hold._tenure.state).wait(60)
        with pytest.raises(errors.LockLost, match="Nothing was sent"):
            cluster.blocking.lock("y").acquire()

    async with awaited(host) as cluster:
        with pytest.raises(errors.LockLost):
            async with cluster.lock("x") as hold:
                await run_sync(write, hold)


async def test_a_close_waits_for_a_block_of_the_view():
    has_entered, steps = threading.Event(), []

    def work():
        with cluster.blocking.lock("x"):
            has_entered.set()
            while cluster.blocking.application_phase() != "shutdown":
                cluster.blocking.kv.get("key")
            steps.append(cluster.blocking.counter("visits").add())

    async with anyio.create_task_group() as tasks, AsyncMemoryCluster(shutdown_timeout=60) as cluster:
        tasks.start_soon(run_sync, work)
        assert await run_sync(has_entered.wait, 60)
    assert steps == [1]


@pytest.mark.parametrize("is_added_early", [False, True])
async def test_a_plugins_background_work_starts_and_stops_with_the_async_object(is_added_early):
    cluster = AsyncMemoryCluster(plugins=[Tally])
    if is_added_early:
        cluster.blocking.background(Recorder)
    for _ in range(2):
        async with cluster:
            work = await run_sync(cluster.blocking.background, Recorder)
            work.has_ended = False
        assert work.has_ended
    assert work.steps == ["start 1", "up", "closing", "stop"] * 2


async def test_a_plugins_background_work_waits_for_the_applications_startup():
    @asynccontextmanager
    async def application():
        work.steps.append("startup")
        yield
        work.steps.append(cluster.blocking.application_phase())

    cluster = AsyncMemoryCluster(plugins=[Tally])
    work = cluster.blocking.background(Recorder)
    async with cluster._around(application):
        pass
    assert work.steps == ["start 1", "startup", "up", "shutdown", "closing", "stop"]


async def test_the_view_triggers_a_job_of_the_async_object():
    cluster, has_run = AsyncMemoryCluster(), anyio.Event()

    @cluster.cron("@yearly", name="report")
    async def report(tick):
        has_run.set()

    async with cluster:
        await run_sync(cluster.blocking.schedules.trigger, "report")
        await has_run.wait()


async def test_a_call_in_the_event_loop_raises_and_sends_nothing():
    async with AsyncMemoryCluster() as cluster:
        view = cluster.blocking
        calls = [view.lock("x").acquire, view.counter("visits").add, view.keys, view.status, view.check_thread]
        for call in [*calls, view.wait_until_stopped, lambda: view.kv.watch("key").__enter__()]:
            with pytest.raises(RuntimeError, match="in the thread of an event loop"):
                call()
        assert not await cluster.lock("x").locked() and await cluster.counter("visits").get() == 0


async def test_the_view_leaves_starting_closing_and_declaring_jobs_to_the_async_object():
    view = AsyncMemoryCluster().blocking
    for call in (view.start, view.close, view.__enter__, view.schedules.prune, lambda: view.cron("@daily", name="x")):
        with pytest.raises(TypeError, match=r"async (cluster )?object"):
            call()


async def test_a_blocking_cluster_object_is_its_own_view():
    cluster = MemoryCluster()
    assert cluster.blocking is cluster
