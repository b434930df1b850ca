"""A ``BaseException`` from a function that runs in the background is a failure of that function, and of nothing else."""

from __future__ import annotations

import asyncio
import signal
import sys
from typing import Any

import anyio
import pytest

from tauraft.engine.failures import AsException
from tauraft.handle import AsyncBackgroundWork
from tauraft.testing import AsyncMemoryCluster


class Abort(BaseException):
    pass


ERRORS: dict[str, BaseException] = {
    "CancelledError": asyncio.CancelledError(),
    "SystemExit": SystemExit(3),
    "GeneratorExit": GeneratorExit(),
    "Abort": Abort(),
    "BaseExceptionGroup": BaseExceptionGroup("of a task group", [Abort(), ValueError()]),
}


async def run_once(cluster: AsyncMemoryCluster, job: str) -> Any:
    await cluster.schedules.trigger(job)
    with anyio.fail_after(30):
        while (row := (await cluster.schedules.history(job))[0]).finished is None:
            pass
    return row


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
async def test_a_cron_run_fails_whatever_its_function_raises(backend: str) -> None:
    def plain(tick: Any) -> None:
        raise ERRORS[tick.job.split("/")[0]]

    async def coroutine(tick: Any) -> None:
        plain(tick)

    async with AsyncMemoryCluster() as cluster:
        for name in ERRORS:
            for number, function in enumerate((plain, coroutine, lambda tick: coroutine(tick))):
                cluster.cron("@every 1d", name=f"{name}/{number}")(function)
                row = await run_once(cluster, f"{name}/{number}")
                assert row.state == "FAILED" and name in row.error


@pytest.mark.backend("asyncio")
async def test_a_cron_run_ends_if_only_its_own_task_is_cancelled() -> None:
    async with AsyncMemoryCluster() as cluster:

        @cluster.cron("@every 1d", name="job")
        async def job(tick: Any) -> None:
            asyncio.current_task().cancel()  # type: ignore[union-attr]
            await asyncio.Event().wait()

        for _ in range(2):
            assert (await run_once(cluster, "job")).error == "CancelledError"


@pytest.mark.backend("asyncio")
async def test_a_cron_run_is_left_for_another_process_if_all_tasks_are_cancelled() -> None:
    async with AsyncMemoryCluster() as cluster:
        is_running = asyncio.Event()

        @cluster.cron("@every 1d", name="job")
        async def job(tick: Any) -> None:
            is_running.set()
            await asyncio.Event().wait()

        await cluster.schedules.trigger("job")
        await is_running.wait()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.wait(others)
        assert (await cluster.schedules.history("job"))[0].state == "RUNNING", "the session's end makes it lost"


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("name", ERRORS)
def test_background_work_that_raises_stops_neither_the_loop_nor_the_close(
    name: str, backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    class Failing(AsyncBackgroundWork):
        async def on_start(self) -> None:
            raise ERRORS[name]

        def on_closing(self) -> None:
            raise ERRORS[name]

        async def wait_stopped(self, timeout: float) -> None:
            raise ERRORS[name]

    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            await cluster.background(Failing).tasks.settled()

    anyio.run(story, backend=backend)
    assert len([record for record in caplog.records if record.getMessage().endswith(" failed")]) == 3


@pytest.mark.parametrize("handler", [lambda number, frame: sys.exit(1), lambda *given: sys.exit(1)])
def test_the_exception_of_a_signal_handler_reaches_the_application(handler: Any) -> None:
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit), AsException():
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_ctrl_c_reaches_the_application() -> None:
    with pytest.raises(KeyboardInterrupt), AsException():
        signal.raise_signal(signal.SIGINT)
