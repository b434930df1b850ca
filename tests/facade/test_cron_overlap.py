"""Tests that a job's next run does not begin beside a thread of that job that was told to stop and goes on."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import anyio
import pytest

import tauraft
from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron import runs
from tests.facade.facades import awaited, blocking, end_session
from tests.facade.inspection import states
from tests.polling import until, wait_until
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.slow
REFUSAL = "an earlier run of this job was told to stop and is still running"


class Stubborn:
    """A job's function that ignores ``tick.lost``, and records how many of its calls were active when each began."""

    def __init__(self) -> None:
        self.may_end = threading.Event()
        self.active_at_starts: list[int] = []
        self._active: list[object] = []

    def __call__(self, tick: object) -> None:
        self._active.append(tick)
        self.active_at_starts.append(len(self._active))
        self.may_end.wait(60)
        self._active.remove(tick)


@pytest.fixture
def job() -> Iterator[Stubborn]:
    yield (job := Stubborn())
    job.may_end.set()


@pytest.fixture
def cluster() -> Iterator[Any]:
    with blocking(MachineHost([Cron])) as cluster:
        yield cluster


def cancel_and_trigger(cluster: Any, job: Stubborn, **options: Any) -> None:
    cluster.cron(None, name="function")(job)
    cluster.schedules.put("job", "@yearly", function="function", run_now=True, **options)
    wait_until(lambda: job.active_at_starts)
    cluster.schedules.cancel("job")
    wait_until(lambda: states(cluster) == ["LOST"])
    cluster.schedules.trigger("job")


def is_held_back(cluster: Any) -> bool:
    return "is still running in process" in (cluster.schedules.get("job").problem or "")


@pytest.mark.parametrize("overlap", ["forbid", "queue_one"])
def test_a_run_begins_when_the_thread_of_a_cancelled_one_has_ended(cluster: Any, job: Stubborn, overlap: str) -> None:
    cancel_and_trigger(cluster, job, overlap=overlap)
    assert is_held_back(cluster)
    job.may_end.set()
    wait_until(lambda: states(cluster) == ["OK", "LOST"])
    assert job.active_at_starts == [1, 1]


@pytest.mark.parametrize("overlap", ["allow", "replace"])
def test_a_job_that_permits_overlaps_does_not_wait_for_its_thread(cluster: Any, job: Stubborn, overlap: str) -> None:
    cancel_and_trigger(cluster, job, overlap=overlap)
    wait_until(lambda: job.active_at_starts == [1, 2])
    job.may_end.set()


def test_an_async_cluster_reports_a_timed_out_run_only_when_its_thread_has_ended(job: Stubborn) -> None:
    """Covers: SAFETY 59."""

    async def story() -> None:
        async with awaited(MachineHost([Cron])) as cluster:
            cluster.cron("@yearly", name="job", run_now=True, timeout=0.5, retries=1, backoff=0)(job)
            while "is still running in process" not in ((await cluster.schedules.get("job")).problem or ""):
                assert [row.attempts for row in await cluster.schedules.history("job")] != [2]
                await anyio.sleep(0.01)
            job.may_end.set()
            await until(lambda: len(job.active_at_starts) == 2)

    anyio.run(story)
    assert job.active_at_starts == [1, 1]


def test_the_repeat_after_a_lost_session_begins_when_the_thread_has_ended(job: Stubborn) -> None:
    def sees_the_loss_and_goes_on(tick: tauraft.Tick) -> None:
        tick.lost.add_callback(lambda: None)
        job(tick)

    with blocking(host := MachineHost([Cron])) as cluster:
        cluster.cron("@yearly", name="job", run_now=True)(sees_the_loss_and_goes_on)
        wait_until(lambda: job.active_at_starts)
        lost = cluster.session.lost
        end_session(host, cluster)
        wait_until(lost.is_set)
        wait_until(lambda: not cluster.session.lost.is_set() and cluster.schedules.history("job")[0].attempts == 2)
        assert not job.may_end.wait(0.3)  # the repeat would have begun by now
        job.may_end.set()
        wait_until(lambda: states(cluster) == ["OK"])
    assert job.active_at_starts == [1, 1]


def test_a_restarted_async_cluster_remembers_its_threads(job: Stubborn, monkeypatch: pytest.MonkeyPatch) -> None:
    """Covers: SAFETY 59."""
    monkeypatch.setattr(runs, "MAX_OVERLAP_WAIT_S", 0.1)

    async def story() -> str | None:
        cluster, failed = tauraft.AsyncCluster("/raft/x", storage="memory"), []
        cluster.cron("@yearly", name="job", on_failure=failed.append)(job)
        await cluster.start()
        await cluster.schedules.trigger("job")
        await until(lambda: job.active_at_starts)
        await cluster.close(0)
        async with cluster:
            await cluster.schedules.trigger("job")
            await until(lambda: any(row.state == "FAILED" for row in failed))
        return failed[-1].error

    assert REFUSAL in (anyio.run(story) or "")
    assert job.active_at_starts == [1]
