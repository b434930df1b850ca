"""Tests that simulated time waits for the application's code, and that code which hangs cannot stop it.

The functions here sleep, because taking real time is the behaviour under test.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest

import tauraft
from tauraft.testing import AsyncMemoryCluster, MemoryCluster, SimulatedCluster, running_code

TAKES_S = 0.05


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster(shutdown_timeout=0) as made:
        yield made


@pytest.fixture(autouse=True)
def long_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the limits too long to expire on a loaded machine. A test of a limit shortens it."""
    monkeypatch.setattr(running_code, "WORK_S", 600.0)
    monkeypatch.setattr(running_code, "WAIT_S", 600.0)


def outcomes(cluster: tauraft.Primitives) -> list[str]:
    return [row.reason if row.state == "SKIPPED" else row.state for row in cluster.schedules.history("job")][::-1]  # type: ignore[misc]


def in_a_pool(tick: tauraft.Tick) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(time.sleep, TAKES_S).result()


@pytest.mark.parametrize("job", [lambda tick: time.sleep(TAKES_S), lambda tick: tick.lost.wait(TAKES_S), in_a_pool])
def test_every_run_has_finished_when_advance_returns(cluster: MemoryCluster, job: Callable[..., object]) -> None:
    cluster.cron("@every 2s", name="job")(job)
    cluster.advance(7)
    assert outcomes(cluster) == ["OK"] * 3


def test_a_simulated_cluster_waits_for_a_job() -> None:
    with SimulatedCluster(replicas=1) as simulated:
        client = simulated.client()
        client.cron("@every 1s", name="job")(lambda tick: time.sleep(TAKES_S))
        simulated.advance(4)
        assert outcomes(client)[:3] == ["OK"] * 3


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_coroutine_jobs_run_while_a_thread_advances_the_time(backend: str) -> None:
    async def job(tick: tauraft.AsyncTick) -> None:
        await anyio.sleep(TAKES_S)

    async def story() -> list[str]:
        async with AsyncMemoryCluster() as cluster:
            cluster.cron("@every 2s", name="job")(job)
            await anyio.to_thread.run_sync(cluster.advance, 7)
            return [row.state for row in await cluster.schedules.history("job")]

    assert anyio.run(story, backend=backend) == ["OK"] * 3


def test_advancing_in_the_event_loop_warns_that_jobs_cannot_run(caplog: pytest.LogCaptureFixture) -> None:
    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            cluster.cron("@every 2s", name="job")(lambda tick: None)
            cluster.advance(7)

    anyio.run(story)
    assert caplog.text.count("advance() blocks the event loop") == 1


def test_a_queue_worker_finishes_each_item_before_its_claim_expires(cluster: MemoryCluster) -> None:
    attempts = []

    def work() -> None:
        with suppress(tauraft.Shutdown):
            while True:
                with cluster.queue("q").claim(visibility=2, timeout=None) as claim:
                    time.sleep(TAKES_S)
                    attempts.append(claim.attempts)

    for delay in (1, 4):
        cluster.queue("q").put(b"", delay=delay)
    worker = threading.Thread(target=work)
    worker.start()
    while not cluster._caller._takers:
        time.sleep(0.001)
    cluster.advance(5)
    assert attempts == [1, 1]
    cluster.close()
    worker.join()


def test_a_callback_has_finished_when_advance_returns(cluster: MemoryCluster) -> None:
    called = threading.Event()
    hold = cluster.lock("l", ttl=2, renew=False).acquire()
    hold.lost.add_callback(lambda: (time.sleep(TAKES_S), called.set()))
    cluster.advance(3)
    assert called.is_set()


def test_time_passes_for_a_job_that_waits_for_a_lock(cluster: MemoryCluster) -> None:
    @cluster.cron("@yearly", name="job")
    def job(tick: tauraft.Tick) -> None:
        with cluster.lock("l"):
            time.sleep(TAKES_S)

    cluster.lock("l", ttl=3, renew=False).acquire()
    cluster.schedules.trigger("job")
    cluster.advance(2)
    assert outcomes(cluster) == ["RUNNING"]
    cluster.advance(2)
    assert outcomes(cluster) == ["OK"]


@pytest.mark.parametrize(("timeout", "job"), [(3, lambda tick: tick.lost.wait()), (0.2, lambda tick: time.sleep(0.6))])
def test_a_job_times_out(cluster: MemoryCluster, timeout: float, job: Callable[..., object]) -> None:
    cluster.cron("@yearly", name="job", timeout=timeout)(job)
    cluster.schedules.trigger("job")
    cluster.advance(timeout + 0.1)
    assert outcomes(cluster) == ["FAILED"]


def test_a_blocked_job_makes_its_next_tick_an_overlap(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_code, "WAIT_S", 0.3)
    may_end = threading.Event()
    cluster.cron("@every 2s", name="job")(lambda tick: may_end.wait())
    cluster.advance(5)
    assert outcomes(cluster) == ["RUNNING", "overlap"]
    may_end.set()


def test_runs_that_hang_at_the_same_line_are_waited_for_once(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(running_code, "WORK_S", 0.5)
    with (mutex := threading.Lock()):
        cluster.cron("@every 2s", name="job", overlap="allow")(lambda tick: mutex.acquire() and mutex.release())
        cluster.advance(7)
        assert outcomes(cluster) == ["RUNNING"] * 3
    assert caplog.text.count("now passes without it") == 1


def test_a_job_that_calls_the_cluster_for_ever_cannot_stop_time(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running_code, "WORK_S", 0.2)
    may_end = threading.Event()

    @cluster.cron("@every 2s", name="job")
    def job(tick: tauraft.Tick) -> None:
        while not may_end.is_set():
            cluster.kv.get("k")
            time.sleep(0.001)

    cluster.advance(5)
    assert outcomes(cluster) == ["RUNNING", "overlap"]
    may_end.set()
