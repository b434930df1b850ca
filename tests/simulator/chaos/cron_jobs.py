"""Plays programs that declare cron jobs, run them, and manage stored schedules, all with the product's own client.

The jobs' functions check what only a process can see: that an ``at_most_once`` tick is called once, that no two ticks of
a job pass ``check()`` at the same instant, and that a call has the function and the arguments of its own schedule.
``checkers/cron_log.py`` checks the other rules when the log is replayed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from random import Random
from typing import Any, Final

import trio

from tauraft import errors
from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import SeedFailed
from tauraft_primitives.cron.handle import AsyncTick
from tauraft_primitives.cron.messages import CRON, TickRow
from tests.simulator.chaos.checkers.cron_log import LATE_LEVEL, CronLog
from tests.simulator.chaos.checkers.cron_tables import CronBroken, require
from tests.simulator.chaos.programs import Program
from tests.simulator.chaos.workload import Workload

# A job's name says which rules its functions check. Jobs under "once/" are at_most_once, and only those under "free/"
# may overlap or replace their earlier runs.
PLAIN: Final[dict[str, dict[str, Any]]] = {
    "once/plain": {"delivery": "at_most_once"},
    "retried/plain": {"retries": 2, "backoff": 1.5, "timeout": 3, "overlap": "queue_one", "run_on": "any"},
    "all/plain": {"run_on": "all", "retries": 1},
}
STORED: Final = ("once/stored", "retried/stored", "free/stored")
FUNCTIONS: Final = ("first", "second")
LIMITS: Final[dict[str, dict[str, Any]]] = {"first": {"concurrency": 1}, "second": {"concurrency": 2, "timeout": 4}}
SESSION_TTLS_S: Final = (4, 4, 10)
DRAIN_S: Final = 45.0


class CronPrograms:
    """The programs that use cron in one cluster. They add each outcome that a callback gets to the workload."""

    def __init__(self, workload: Workload) -> None:
        self._workload, self._world = workload, workload.world
        self._once: set[tuple[str, datetime]] = set()
        self._tokens: set[int] = set()
        self._running: dict[int, AsyncTick] = {}
        self._last_failed: list[str] = []  # the job that may be waiting for a retry

    async def employ(self, random: Random) -> None:
        """Run one program after another until the run is over."""

        async def run() -> None:
            program = Program(self._world, random, SESSION_TTLS_S)
            self._workload.programs.append(program)
            try:
                await program.run(self._manage, partial(self._declare, random))
            finally:
                self._workload.programs.remove(program)
            await trio.sleep(0.5)

        await self._workload.repeat(run)

    def _declare(self, random: Random, cluster: AsyncClient) -> None:
        for name in (*PLAIN, *FUNCTIONS):

            async def function(tick: AsyncTick, name: str = name) -> None:
                await self._run(name, tick, random)

            async def on_failure(row: TickRow) -> None:
                await trio.sleep(random.choice((0, 0, 0.5, 2)))
                self._workload.called_back.add((row.job, row.scheduled_at, row.state))

            spec = "@every 9s" if name in PLAIN else None
            options = PLAIN.get(name) or (LIMITS[name] if self._has_limits() else {})
            cluster.cron(spec, name=name, on_failure=on_failure, **options)(function)

    def _has_limits(self) -> bool:
        return any(
            node.replica is not None and node.replica.machine.state.level >= LATE_LEVEL for node in self._world.nodes
        )

    async def _run(self, function: str, tick: AsyncTick, random: Random) -> None:
        try:
            self._check_call(function, tick)
        except CronBroken as broken:
            self._world.nursery.start_soon(_raise, broken)  # the runner would take it for a failure of the job
        self._running[tick.token] = tick
        try:
            await trio.sleep(random.choice((0.1, 2, 6)) * random.random())
        finally:
            del self._running[tick.token]
        if random.random() < 0.3:
            self._last_failed = [tick.job]
            raise RuntimeError("the job failed")

    def _check_call(self, function: str, tick: AsyncTick) -> None:
        job, at = tick.job, tick.scheduled_at
        require(tick.token not in self._tokens, "a run was called twice", job, at)
        self._tokens.add(tick.token)
        if job.startswith("once/"):
            require((job, at) not in self._once, "an at_most_once tick was called twice", job, at)
            self._once.add((job, at))
        is_own = (job, {}) == (function, tick.args) if job in PLAIN else tick.args == _args(job, function)
        require(is_own, "a run got another schedule's function or arguments", job, function, tick.args)
        for other in self._running.values():
            is_its_peer = other.scheduled_at == at and job.startswith("all/")
            if other.job == job and not is_its_peer and not job.startswith("free/"):
                require(not _passes_check(other), "two runs overlap", job, other.token, tick.token)

    async def _manage(self, cluster: AsyncClient, random: Random) -> None:
        """Change jobs at random. Now and then, end the program, with or without closing its cluster object."""
        while not self._workload.is_over:
            with suppress(errors.TauraftError), trio.move_on_after(5):
                await self._change(cluster, random)
            await trio.sleep(random.uniform(0, 3))
            if random.random() < 0.08:
                if random.random() < 0.5:
                    await cluster.close()
                return
        await self._drain()

    async def _change(self, cluster: AsyncClient, random: Random) -> None:
        schedules, stored, function = cluster.schedules, random.choice(STORED), random.choice(FUNCTIONS)
        busy = [tick.job for tick in self._running.values()] + self._last_failed
        job = random.choice(busy if busy and random.random() < 0.7 else (*PLAIN, *STORED))
        match random.choice(("put", "put", "put", "update", "move", "cancel", "cancel", "trigger", "pause", "delete")):
            case "put":
                await schedules.put(
                    stored, f"@every {random.choice((3, 11))}s", function=function, args=_args(stored, function),
                    run_now=True, **_options(stored, random),
                )  # fmt: skip
            case "update":
                stored = job if job in STORED else stored
                run_on = random.choice(("any", "leader"))
                await schedules.update(stored, function=function, args=_args(stored, function), run_on=run_on)
            case "move":
                found = await schedules.get(stored)
                if found is not None and found.next_at is not None:
                    # An odd time, so that a job which is created again never gets a time of its predecessor.
                    await schedules.update(stored, spec=found.next_at + timedelta(seconds=random.uniform(-15, 5)))
            case "cancel":
                await schedules.cancel(job)
            case "trigger":
                await schedules.trigger(job)
            case "pause":
                await schedules.pause(job)
                await trio.sleep(random.uniform(0, 3))
                await schedules.resume(job)
            case _:
                await schedules.delete(job if job in STORED else stored, with_history=random.random() < 0.3)

    async def _drain(self) -> None:
        """Wait until the ticks and the notices that exist after the last fault have been dealt with."""
        leader = await self._world.wait_for_leader()
        assert leader.replica is not None
        machine = leader.replica.machine
        last = machine.state.revision

        def left() -> list[object]:
            cron: Any = machine.runner.wake(CRON)
            ticks = [key for key in (*cron.pending, *cron.live) if key[1] <= last and key[0] in (*PLAIN, *STORED)]
            return ticks + [one for at, one in cron.notices.items() if at <= last and one.job in (*PLAIN, *STORED)]

        with trio.move_on_after(DRAIN_S):
            while left():
                await trio.sleep(0.5)
        require(not left(), f"{DRAIN_S:g} s after the last fault, cron has not finished its work", left())


def check_callbacks(logs: Iterable[CronLog], workloads: Sequence[Workload]) -> None:
    """Check that a callback has returned for each outcome that the cluster has dropped as reported."""
    missed = {one for log in logs for one in log.reported if one[0] in (*PLAIN, *STORED)}
    if missed := missed.difference(*(workload.called_back for workload in workloads)):
        raise SeedFailed(
            f"seed {workloads[0].world.seed}: cron outcomes were reported, but reached no callback: {missed}"
        )


def _args(job: str, function: str) -> dict[str, str]:
    return {"job": job, "function": function}


def _options(job: str, random: Random) -> dict[str, Any]:
    options = {
        "overlap": random.choice(
            ("allow", "replace", "replace") if job.startswith("free/") else ("forbid", "queue_one")
        ),
        "run_on": random.choice(("any", "leader")),
        "timeout": random.choice((None, 1.5)),
        "backoff": random.choice((0.5, 3)),
        "grace": random.choice((None, 2)),
    }
    options["jitter"] = 2.5 if options["timeout"] is None else 0
    return options | ({"delivery": "at_most_once"} if job.startswith("once/") else {"retries": random.randrange(3)})


def _passes_check(tick: AsyncTick) -> bool:
    try:
        tick.check()
    except errors.LockLost:
        return False
    return True


async def _raise(error: BaseException) -> None:
    raise error
