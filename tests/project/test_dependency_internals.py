"""Tests that tauraft finds the private parts of trio, anyio and sortedcontainers, and still works without them.

Further tests with the same marker are beside the tests of each feature. See ``docs/internals/dependencies.md``.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import anyio
import pytest
import trio
import trio.testing
from sortedcontainers import SortedDict

from tauraft.engine.engine import Engine, SystemClock
from tauraft.engine.fast_path import fast_path_here
from tauraft.fsm.tables import uncollected
from tauraft.testing import AsyncMemoryCluster, SimulatedCluster, running_code
from tauraft.util.stacks import stack_of_coroutine
from tests.project.fresh_process import in_fresh_process

pytestmark = pytest.mark.dependency_internals


@pytest.mark.skipif(not hasattr(os, "eventfd"), reason="the fast path needs epoll")
def test_the_engine_uses_the_fast_path() -> None:
    engine, fast_paths = Engine(SystemClock()), SimpleQueue[object]()
    engine.start()
    try:
        engine.post(lambda _: fast_paths.put(fast_path_here()), None)
        assert fast_paths.get(timeout=30) is not None
    finally:
        engine.stop()


@pytest.mark.slow
def test_two_members_replicate_without_the_fast_path(tmp_path: Path) -> None:
    code = f"""
import os
from concurrent.futures import ThreadPoolExecutor
import tauraft
from tauraft.engine import fast_path

fast_path.begin = lambda: print("no fast path")
os.chdir({str(tmp_path)!r})
os.environ["TAURAFT_STATE_DIR"] = os.getcwd()
one, other = (tauraft.Cluster("/raft/test", data_dir=name, expect=2, preset="local") for name in "ab")
list(ThreadPoolExecutor().map(lambda member: member.start(30), (one, other)))
one.kv.put("greeting", b"hello")
print(other.get("greeting"))
"""
    assert in_fresh_process(code).splitlines()[-2:] == ["no fast path", "b'hello'"]


def test_a_simulated_cluster_warns_and_fails_over_without_the_scheduler_of_trio(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("trio._core._run", object())
    with SimulatedCluster() as cluster:
        client = cluster.client()
        client.kv.put("greeting", b"hello")
        cluster.kill(cluster.leader)
        assert client.get("greeting") == b"hello"
    assert "simulations with the same seed may differ" in caplog.text


async def test_a_wait_for_an_event_a_semaphore_or_a_channel_of_trio_is_told_from_a_sleep() -> None:
    waits = {
        "event": trio.Event().wait,
        "semaphore": trio.Semaphore(0).acquire,
        "channel": trio.open_memory_channel[None](0)[1].receive,
        "sleep": trio.sleep_forever,
    }
    async with trio.open_nursery() as nursery:
        for name, wait in waits.items():
            nursery.start_soon(wait, name=name)
        await trio.testing.wait_all_tasks_blocked()
        stacks = {task.name: stack_of_coroutine(task.coro) for task in nursery.child_tasks}
        others = [name for name, stack in stacks.items() if not running_code._waits_for_the_test(stack)]
        nursery.cancel_scope.cancel()
    assert others == ["sleep"]


@pytest.mark.parametrize("change", ["removed", "other parameters", "other token"])
def test_a_sync_job_runs_without_the_worker_threads_of_anyio(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    name = "anyio._core._eventloop.claim_worker_thread"
    others = {"other parameters": lambda: None, "other token": lambda backend, token: token.missing}

    async def story() -> None:
        if change == "removed":
            monkeypatch.delattr(name)
        else:
            monkeypatch.setattr(name, others[change])
        ticks = SimpleQueue[object]()
        async with AsyncMemoryCluster() as cluster:
            cluster.cron("@yearly", name="job", run_now=True)(lambda tick: ticks.put(tick))
            await anyio.to_thread.run_sync(lambda: ticks.get(timeout=10))

    anyio.run(story)


class WithoutSublists(dict[int, str]):
    def __init__(self) -> None:
        self._list = set[int]()


class WithUnusedList(dict[int, str]):
    def __init__(self) -> None:
        self._list = SortedDict()._list


@pytest.mark.parametrize("kind", [SortedDict, dict, WithoutSublists, WithUnusedList])
def test_maps_are_hidden_only_if_sorted_dict_has_the_known_layout(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sortedcontainers.SortedDict", kind)
    hides_maps = runpy.run_path(uncollected.__file__)["LARGE_MAP_ROWS"] < sys.maxsize
    assert hides_maps == (kind is SortedDict)
