"""Tests that a job's next run does not begin beside a thread of that job that was told to stop and goes on."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import anyio
import pytest

import tauraft
from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron import _blocking_runs, runs
from tests.facade.facades import blocking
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


@pytest.mark.parametrize("overlap", ["forbid", "queue_one"])
def test_a_run_fails_if_the_thread_of_a_cancelled_one_does_not_end(
    cluster: Any, job: Stubborn, monkeypatch: pytest.MonkeyPatch, overlap: str
) -> None:
    """Covers: SAFETY 59."""
    monkeypatch.setattr(_blocking_runs, "MAX_OVERLAP_WAIT_S", 0.1)
    cancel_and_trigger(cluster, job, overlap=overlap)
    wait_until(lambda: states(cluster)[0] == "FAILED" or len(job.active_at_starts) > 1)
    job.may_end.set()
    assert job.active_at_starts == [1]
    assert REFUSAL in cluster.schedules.history("job")[0].error


@pytest.mark.parametrize("overlap", ["allow", "replace"])
def test_a_job_that_permits_overlaps_does_not_wait_for_its_thread(cluster: Any, job: Stubborn, overlap: str) -> None:
    cancel_and_trigger(cluster, job, overlap=overlap)
    wait_until(lambda: job.active_at_starts == [1, 2])
    job.may_end.set()


def test_the_retry_after_a_timeout_begins_when_the_thread_has_ended(cluster: Any, job: Stubborn) -> None:
    cluster.cron("@yearly", name="job", run_now=True, timeout=0.5, retries=1, backoff=0)(job)
    wait_until(lambda: [row.attempts for row in cluster.schedules.history("job")] == [2], "the retry is assigned")
    assert not job.may_end.wait(0.6)  # the wait must not use up the retry's timeout
    job.may_end.set()
    wait_until(lambda: states(cluster) == ["OK"])
    assert job.active_at_starts == [1, 1]


def test_a_restarted_async_cluster_remembers_its_threads(job: Stubborn, monkeypatch: pytest.MonkeyPatch) -> None:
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
