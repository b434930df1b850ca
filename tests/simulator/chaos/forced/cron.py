"""Provides the steps that interrupt cron runs. Jobs run only when triggered, so each step knows what is running."""

from __future__ import annotations

from typing import Final

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.cron.handle import AsyncTick
from tauraft_primitives.cron.messages import TickRow
from tests.simulator.chaos.forced.script import Stage, forces

RARELY: Final = "0 0 29 2 *"


class Job:
    """A function that runs until ``may_end`` is set. A broken job then fails, and its callback never returns."""

    def __init__(self, name: str, spec: str | None = RARELY, *, is_broken: bool = False) -> None:
        self._name, self._spec, self._is_broken = name, spec, is_broken
        self.has_begun, self.may_end, self.was_reported = trio.Event(), trio.Event(), trio.Event()

    def declare(self, cluster: AsyncClient) -> None:
        cluster.cron(self._spec, name=self._name, on_failure=self._report)(self._run)

    async def begin(self, cluster: AsyncClient) -> None:
        await cluster.schedules.trigger(self._name)
        await self.has_begun.wait()

    async def _run(self, tick: AsyncTick) -> None:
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
