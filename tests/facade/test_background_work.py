"""``cluster.background``: a plugin's own work starts and stops with the cluster object."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import pytest

import tauraft
from tauraft import errors
from tauraft.handle import ApplicationWork, AsyncBackgroundWork, AsyncHolder, BackgroundWork, Holder
from tauraft.testing import AsyncMemoryCluster, MemoryCluster
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Get, Put
from tests.facade.facades import blocking
from tests.polling import until
from tests.server.service.machine_replica import MachineHost

WHOLE_LIFE = ["start", "closing", "stop", "wait"]


class Recorder(BackgroundWork):
    """Records the calls of its hooks, and raises in the hook that ``fails_in`` names."""

    fails_in = ""

    def __init__(self, holder: Holder) -> None:
        super().__init__(holder)
        self.calls: list[str] = []
        self.threads: list[threading.Thread] = []

    def on_start(self) -> None:
        self.holder.submit(Put("started", b""))
        self.tasks.start(self.tasks.pause, 60)
        self.threads += [thread for thread in threading.enumerate() if thread.name.endswith("Tasks.pause")]
        self._record("start")

    def on_closing(self) -> None:
        self.holder.now()  # raises if the cluster object is closed already
        self._record("closing")

    def on_stop(self) -> None:
        self._record("stop")

    def wait_stopped(self, timeout: float) -> None:
        super().wait_stopped(timeout)
        self._record("wait")

    def _record(self, hook: str) -> None:
        self.calls.append(hook)
        if hook == self.fails_in:
            raise KeyError(hook)


def has_finished(work: Recorder) -> bool:
    """Return whether the tasks have finished already. Their threads may need another moment to exit."""
    running = work.tasks.count
    for thread in work.threads:
        thread.join(5)
    return running == 0 and not any(thread.is_alive() for thread in work.threads)


def failing_in(hook: str) -> type[Recorder]:
    return type("Failing", (Recorder,), {"fails_in": hook})


def test_work_that_is_added_before_the_start_runs_until_the_close() -> None:
    cluster = MemoryCluster()
    work = cluster.background(Recorder)
    assert work.calls == []
    with cluster:
        assert cluster.get("started") == b""
        assert [thread.is_alive() for thread in work.threads] == [True]
    assert work.calls == WHOLE_LIFE
    assert has_finished(work)


def test_work_that_is_added_to_a_running_cluster_starts_at_once_and_only_once() -> None:
    with MemoryCluster() as cluster:
        assert cluster.background(Recorder, create=False) is None
        work = cluster.background(Recorder)
        assert cluster.background(Recorder) is cluster.background(Recorder, create=False) is work
        assert work.calls == ["start"]
    assert work.calls == WHOLE_LIFE


def test_a_second_close_does_not_stop_the_work_again() -> None:
    with MemoryCluster() as cluster:
        work = cluster.background(Recorder)
    cluster.close()
    assert (work.calls.count("closing"), work.calls.count("stop")) == (1, 1)


def test_work_starts_again_with_the_cluster_object() -> None:
    cluster = MemoryCluster()
    work = cluster.background(Recorder)
    for _ in range(2):
        with cluster:
            assert work.tasks.count == 1
    assert work.calls == WHOLE_LIFE * 2


def test_work_is_stopped_before_a_cluster_object_that_ended_by_itself_starts_again() -> None:
    host = MachineHost([KeyValue])
    with blocking(host), blocking(host) as cluster:  # the first cluster object keeps the replica running
        work = cluster.background(Recorder)
        cluster._caller.close()  # simulates a node failure: the program has not called close()
        cluster.start(5)
        assert work.calls == ["start", "stop", "start"]
        work.threads[0].join(5)
        assert not work.threads[0].is_alive()


def test_work_that_is_added_after_the_close_waits_for_the_next_start() -> None:
    with MemoryCluster() as cluster:
        pass
    work = cluster.background(Recorder)
    assert work.calls == []
    with cluster:
        assert work.calls == ["start"]


def test_a_failed_on_start_fails_the_start_and_stops_what_was_started() -> None:
    cluster = MemoryCluster()
    before, failing = cluster.background(Recorder), cluster.background(failing_in("start"))
    after = cluster.background(failing_in("nothing"))
    with pytest.raises(KeyError):
        cluster.start()
    assert (before.calls, failing.calls, after.calls) == (WHOLE_LIFE, WHOLE_LIFE, [])
    with pytest.raises(errors.AlreadyClosed):
        cluster.get("started")


def test_work_that_fails_to_start_on_a_running_cluster_can_be_tried_again() -> None:
    kind = failing_in("start")
    with MemoryCluster() as cluster:
        with pytest.raises(KeyError):
            cluster.background(kind)
        kind.fails_in = ""
        work = cluster.background(kind)
    assert work.calls == WHOLE_LIFE
    assert has_finished(work)


@pytest.mark.parametrize("hook", WHOLE_LIFE[1:])
def test_a_failure_during_the_close_is_logged_and_affects_nothing_else(
    hook: str, caplog: pytest.LogCaptureFixture
) -> None:
    with MemoryCluster() as cluster:
        other, failing = cluster.background(Recorder), cluster.background(failing_in(hook))
    assert other.calls == failing.calls == WHOLE_LIFE
    assert f"KeyError: '{hook}'" in caplog.text


def test_work_that_has_begun_can_finish_during_a_graceful_close() -> None:
    class Finisher(BackgroundWork):
        revision = 0

        def on_start(self) -> None:
            self.has_begun, self.is_closing = threading.Event(), threading.Event()
            self.tasks.start(self.run)

        def run(self) -> None:
            work = self.holder.begin_work()
            self.has_begun.set()
            self.is_closing.wait(10)
            self.revision = self.holder.submit(Put("done", b""))
            work.ended()

        def on_closing(self) -> None:
            self.is_closing.set()

    with MemoryCluster() as cluster:
        finisher = cluster.background(Finisher)
        assert finisher.has_begun.wait(10)
    assert finisher.revision > 0


class Follower(Recorder, ApplicationWork):
    def on_up(self) -> None:
        self._record("on_up")

    def on_phase(self, phase: str) -> None:
        self._record(phase)


@pytest.mark.parametrize("is_added_first", [True, False])
def test_without_a_lifespan_the_application_is_up_from_the_start_to_the_close(is_added_first: bool) -> None:
    cluster = MemoryCluster()
    if is_added_first:
        cluster.background(Follower)
    with cluster:
        work = cluster.background(Follower)
    assert work.calls == ["up", "start", "on_up", "closing", "shutdown", "stop", "wait"]


def test_a_sigterm_begins_the_shutdown_before_the_block_is_left() -> None:
    with pytest.raises(SystemExit), tauraft.Cluster("/raft/x", storage="memory", expect=1, signals=True) as cluster:
        work = cluster.background(Follower)
        signal.raise_signal(signal.SIGTERM)
    assert work.calls == ["up", "start", "on_up", "shutdown", "closing", "stop", "wait"]


@pytest.mark.parametrize("is_stored", [False, True])
def test_the_cleanup_after_a_sigterm_can_wait_for_the_first_job_of_its_cluster_object(is_stored: bool) -> None:
    async def main() -> None:
        async with tauraft.AsyncCluster("/raft/x", storage="memory", expect=1, signals=True) as cluster:
            if is_stored:
                await cluster.schedules.put("flush", "@every 1s")
            try:
                signal.raise_signal(signal.SIGTERM)
                await anyio.sleep_forever()
            finally:
                cluster.cron("@every 1s" if is_stored else "@yearly", name="flush", run_now=True)(runs.append)
                with anyio.move_on_after(10, shield=True):
                    await until(lambda: runs)

    runs: list[object] = []
    with suppress(SystemExit):
        anyio.run(main)
    assert runs


class AsyncSleeper(AsyncBackgroundWork):
    def __init__(self, holder: AsyncHolder) -> None:
        super().__init__(holder)
        self.is_asleep = anyio.Event()
        self.was_cancelled = False

    async def on_start(self) -> None:
        await self.holder.submit(Put("started", b""))
        self.tasks.start(self.sleep)

    async def sleep(self) -> None:
        try:
            self.is_asleep.set()
            await anyio.sleep_forever()
        finally:
            self.was_cancelled = True


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("is_added_first", [True, False])
async def test_the_tasks_of_async_work_are_cancelled_by_the_close(backend: str, is_added_first: bool) -> None:
    cluster = AsyncMemoryCluster()
    if is_added_first:
        cluster.background(AsyncSleeper)
    async with cluster:
        work = cluster.background(AsyncSleeper)
        await work.tasks.settled()
        assert await cluster.query(Get("started")) is not None
        await work.is_asleep.wait()
        assert not work.was_cancelled
    assert work.was_cancelled


@pytest.mark.parametrize(("make", "kind"), [(MemoryCluster, AsyncSleeper), (AsyncMemoryCluster, Recorder)])
def test_work_of_the_other_form_is_refused(make: Callable[[], Any], kind: type[Any]) -> None:
    with pytest.raises(TypeError, match=r"expected a subclass of tauraft\.handle\..*BackgroundWork"):
        make().background(kind)
