"""Provides the steps that interrupt cron runs. Jobs run only when triggered, so each step knows what is running."""

from __future__ import annotations

from typing import Any, Final

import trio

from tauraft import errors
from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.cron.handle import AsyncTick
from tauraft_primitives.cron.messages import TickRow
from tests.simulator.chaos.forced.script import Stage, forces

RARELY: Final = "0 0 29 2 *"


class Job:
    """A function that runs until ``may_end`` is set. A broken job then fails, and its callback never returns."""

    def __init__(self, name: str, spec: str | None = RARELY, *, is_broken: bool = False, **options: Any) -> None:
        self._options, self.calls = options, 0
        self._name, self._spec, self._is_broken = name, spec, is_broken
        self.has_begun, self.may_end, self.was_reported = trio.Event(), trio.Event(), trio.Event()

    def declare(self, cluster: AsyncClient) -> None:
        cluster.cron(self._spec, name=self._name, on_failure=self._report, **self._options)(self._run)

    async def begin(self, cluster: AsyncClient) -> None:
        await cluster.schedules.trigger(self._name)
        await self.has_begun.wait()

    async def _run(self, tick: AsyncTick) -> None:
        self.calls += 1
        self.has_begun.set()
        await self.may_end.wait()
        if self._is_broken:
            raise RuntimeError("the job failed")

    async def _report(self, row: TickRow) -> None:
        self.was_reported.set()
        if self._is_broken:
            await trio.sleep_forever()


@forces(
    "stored schedule run",
    "cron run replaced",
    "stored schedule given another function",
    "cron run reported to have no process",
    "stored schedule deleted",
)
async def change_a_stored_schedule(stage: Stage) -> None:
    job = Job("function", None)
    async with stage.program(job.declare) as (_, cluster):
        await cluster.schedules.put("stored", "@every 2s", function="function", args={"a": 1}, overlap="replace")
        await stage.reached("cron run replaced")
        job.may_end.set()
        await stage.reached("stored schedule run")
        await cluster.schedules.put("stored", RARELY, function="undeclared", overlap="replace")
        await cluster.schedules.trigger("stored")
        await stage.reached("cron run reported to have no process")
        await cluster.schedules.delete("stored")
        await cluster.schedules.put("pruned", RARELY)
        await cluster.schedules.pause("pruned")
        assert await cluster.schedules.prune("pruned") == ["pruned"]
        assert (await cluster.schedules.put("pruned", RARELY)).paused, "a pruned job lost its pause"


@forces("cron run cancelled")
async def cancel_a_run(stage: Stage) -> None:
    job = Job("cancelled")
    async with stage.program(job.declare) as (_, cluster):
        await job.begin(cluster)
        await cluster.schedules.cancel("cancelled")


@forces("cron run handed back")
async def assign_a_run_to_an_isolated_program(stage: Stage) -> None:
    async with stage.program() as (_, operator), stage.program(Job("unseen").declare, ttl_s=4) as (runner, _):
        await trio.sleep(0.5)  # the runner asks for work
        stage.isolate(runner.name)
        await operator.schedules.trigger("unseen")
        await stage.reached()
    stage.world.network.heal()


@forces("cron run cut off", "cron run outlived a pause or a delete")
async def kill_the_runner_of_a_paused_job(stage: Stage) -> None:
    job = Job("paused")
    async with stage.program(job.declare, ttl_s=4) as (_, cluster):
        await job.begin(cluster)
        await cluster.schedules.pause("paused")


@forces("cron outcome passed to another callback", "cron callback called")
async def kill_a_program_in_its_callback(stage: Stage) -> None:
    first, second = Job("failing", is_broken=True), Job("failing")
    async with stage.program(first.declare, ttl_s=4) as (_, cluster):
        await first.begin(cluster)
        first.may_end.set()
        await first.was_reported.wait()
    async with stage.program(second.declare):
        await second.was_reported.wait()
        await stage.reached()


@forces("cron run cancelled")
async def cancel_a_run_that_waits_for_a_lock(stage: Stage) -> None:
    endings: list[str] = []

    def declare(cluster: AsyncClient) -> None:
        @cluster.cron(RARELY, name="waiter")
        async def wait(tick: AsyncTick) -> None:
            with trio.CancelScope(shield=True):  # like a thread, this cannot be cancelled
                try:
                    await cluster.lock("wanted by a run").acquire()
                except errors.LockLost:
                    endings.append("stopped")

    async with stage.program(declare), stage.program() as (_, operator), operator.lock("wanted by a run"):
        await operator.schedules.trigger("waiter")
        await trio.sleep(2)
        await operator.schedules.cancel("waiter")
        await trio.sleep(2)
        assert endings == ["stopped"], "a cancelled run still waits for a lock"


@forces("cron run taken in a batch", "cron function at its limit")
async def exceed_the_limit_of_a_function(stage: Stage) -> None:
    job = Job("limited", None, concurrency=4)
    async with stage.program() as (_, operator):
        for number in range(7):
            await operator.schedules.put(f"limited/{number}", RARELY, function="limited", run_now=True)
    async with stage.program(job.declare):
        await stage.reached("cron run taken in a batch")
        await trio.sleep(1)
        assert job.calls == 4, f"a function with a limit of 4 has {job.calls} runs"
        job.may_end.set()
        await stage.world.wait_until(lambda: job.calls == 7)


@forces("late cron result accepted", "late cron result rejected")
async def report_results_late(stage: Stage) -> None:
    jobs = {"late": Job("late"), "overtaken": Job("overtaken"), "once": Job("once", delivery="at_most_once")}
    repeat = Job("overtaken")

    def declare(cluster: AsyncClient) -> None:
        for job in jobs.values():
            job.declare(cluster)

    async with stage.program(declare, ttl_s=4) as (runner, cluster):
        for job in jobs.values():
            await job.begin(cluster)
        stage.isolate(runner.name)
        for job in jobs.values():
            job.may_end.set()
        async with stage.program(repeat.declare) as (_, operator):
            await repeat.has_begun.wait()
            stage.world.network.heal()
            await stage.reached()
            await trio.sleep(1)
            states = [(await operator.schedules.history(name))[0].state for name in jobs]
            assert states == ["OK", "RUNNING", "LOST"] and all(job.calls == 1 for job in jobs.values()), states


@forces("cron run failed during a stop")
async def fail_runs_during_a_close(stage: Stage) -> None:
    for delivery, expected in ("at_least_once", ("OK", 1)), ("at_most_once", ("LOST", 0)):
        first, repeat = Job(delivery, is_broken=True, delivery=delivery), Job(delivery, delivery=delivery)
        repeat.may_end.set()
        async with stage.program(first.declare) as (_, cluster), trio.open_nursery() as tasks:
            await first.begin(cluster)
            tasks.start_soon(cluster.close)
            await trio.sleep(0.1)
            first.may_end.set()
        async with stage.program(repeat.declare) as (_, cluster):
            await repeat.was_reported.wait()
            await trio.sleep(1)
            (tick,) = await cluster.schedules.history(delivery)
            assert (tick.state, repeat.calls) == expected, f"delivery did not decide about an interrupted run: {tick}"


@forces("cron repeat deferred")
async def stall_a_voter_with_a_run(stage: Stage) -> None:
    first, repeat = Job("stalling"), Job("stalling")
    stalled = stage.followers[: len(stage.world.nodes) // 2]
    async with stage.program(first.declare, ttl_s=4, home=stalled[0]) as (_, cluster):
        await first.begin(cluster)
        async with stage.program(repeat.declare, home=stage.leader):
            for node in stalled:
                node.pause()
            await trio.sleep(12)
            calls = repeat.calls
            for node in stalled:
                node.resume()
            assert not calls, "a run was repeated on a voter that the quorum needs"
            await repeat.has_begun.wait()
