"""Tests restarting a cluster object that was closed or failed to start.

An application with a module-level cluster object does this in each of its own tests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

import tauraft
from tauraft import AsyncCluster, Cluster, Node, errors
from tauraft.testing import MemoryCluster
from tests.polling import until, wait_until

NAMESPACE = "/raft/test"


@pytest.mark.slow
def test_a_restarted_cluster_object_keeps_its_data_and_cron_functions(tmp_path: Path) -> None:
    cluster = Cluster(NAMESPACE, data_dir=tmp_path, discovery=[], expect=1)
    ran: list[int] = []
    lives: list[int] = []

    @cluster.cron("@every 1s", name="tick")
    def tick(_: tauraft.Tick) -> None:
        ran.append(len(lives))

    for life in range(3):
        lives.append(life)
        with cluster:
            assert cluster.state == "leader"
            assert (cluster.kv.get("life") is None) == (life == 0)
            cluster.kv.put("life", str(life))
            with cluster.lock("x") as hold:
                hold.check()
            wait_until(lambda life=life: life + 1 in ran, "the function runs in this life too", timeout_s=5)  # type: ignore[misc]
        with pytest.raises(errors.AlreadyClosed, match=r"call start\(\) again"):
            cluster.kv.get("life")


@pytest.mark.parametrize("second", [lambda live: asyncio.run(live()), trio.run], ids=["asyncio", "trio"])
def test_an_async_cluster_can_restart_in_another_event_loop(second: Callable[..., object]) -> None:
    cluster = AsyncCluster(NAMESPACE, storage="memory", discovery=[])
    sessions = []

    @cluster.cron("@every 1h", name="report")
    async def report(tick: tauraft.AsyncTick) -> None: ...

    async def live() -> None:
        async with cluster:
            await cluster.kv.put("a", b"")
            sessions.append(cluster.session)
            assert [job.name for job in await cluster.schedules.list()] == ["report"]
            await cluster.schedules.trigger("report")
            while (await cluster.schedules.history("report"))[0].state != "OK":
                pass

    asyncio.run(live())
    second(live)
    assert len(sessions) == 2


def test_start_can_be_retried_after_no_leader(tmp_path: Path) -> None:
    cluster = Cluster(NAMESPACE, data_dir=tmp_path, discovery=[], expect=3)
    for _ in range(2):
        with pytest.raises(errors.NoLeader):
            cluster.start(0.2)


def test_a_node_and_its_cluster_can_restart_with_their_data(tmp_path: Path) -> None:
    node = Node(data_dir=tmp_path, discovery=[])
    cluster = node.cluster(NAMESPACE, expect=1)
    for life in range(2):
        with node, cluster:
            assert (cluster.kv.get("life") is None) == (life == 0)
            cluster.kv.put("life", b"")


def test_a_memory_cluster_is_empty_after_each_restart() -> None:
    cluster = MemoryCluster()
    for _ in range(2):
        with cluster:
            assert cluster.kv.get("k") is None
            cluster.kv.put("k", b"v")
            cluster.advance(31)


def test_a_cluster_closed_before_its_first_start_cannot_start() -> None:
    cluster = Cluster(NAMESPACE, storage="memory")
    cluster.close()
    with pytest.raises(errors.AlreadyClosed, match="before it started"):
        cluster.start(5)


def test_a_job_runs_after_a_restart_although_a_close_has_overtaken_its_declaration() -> None:
    cluster, ran = AsyncCluster(NAMESPACE, storage="memory", discovery=[]), []

    async def story() -> None:
        async with cluster:
            cluster.cron("@yearly", name="report", run_now=True)(ran.append)
        async with cluster:
            await until(lambda: ran)

    asyncio.run(story())
