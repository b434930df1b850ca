"""Provides the steps that cross long gaps with more timers than one entry fires (SAFETY 107 and 124).

The application judges by its own records: when each run started by the real time, and what its plugin has seen.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from itertools import permutations
from random import Random
from typing import Any, Final
from unittest.mock import patch

import trio

from tauraft.errors import TauraftError
from tauraft.facade.cluster import AsyncClient
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import WALL_BOUND_NS
from tauraft.server.replica.proposing import pacing
from tauraft.server.state_machine import AT_ONCE
from tauraft.simulator.world import World
from tauraft_primitives.cron.handle import AsyncTick
from tests.simulator.chaos.forced.script import Stage, forces, without_workload

HOUR_S: Final = 3_600
PERIOD_S: Final = 600
CATCH_UP_S: Final = 60
MANY: Final = AT_ONCE + 20
SLACK_S: Final = WALL_BOUND_NS / SECOND_NS
# The options of the schedules, each with the age beyond which a missed tick must not run.
POLICIES: Final[tuple[tuple[dict[str, Any], float], ...]] = (
    ({}, PERIOD_S),
    ({"grace": 60}, 60),
    ({"misfire": "skip"}, 5),
    ({"misfire": "earliest", "grace": 2 * PERIOD_S}, 2 * PERIOD_S),
    ({"misfire": "all", "grace": 2 * PERIOD_S}, 2 * PERIOD_S),
)


class Auctions(FSM, name="acme.auctions"):
    """Has chains of wall-clock timers, and records each moment at which it sees a wrong time."""

    deadlines: Table[int, int]
    firings: Table[int, int]
    seen: Table[str, int]
    faults: Table[str, None]

    @applies
    def open(self, context: Context, first: int, count: int, is_recurring: bool) -> None:
        for number in range(first, first + count):
            self._set(context, number, context.wall_ns + (PERIOD_S + number) * SECOND_NS, -1 if is_recurring else 2)

    @applies
    def expire(self, context: Context, number: int, left: int) -> None:
        """Set the next timer. A chain has ``left`` more at fixed times, and a recurring timer counts from now."""
        self._look(context)
        self.firings[number] = self.firings.get(number, 0) + 1
        deadline_ns = self.deadlines.pop(number)
        if left:
            self._set(context, number, (deadline_ns if left > 0 else context.wall_ns) + PERIOD_S * SECOND_NS, left - 1)

    @applies
    def bid(self, context: Context) -> None:
        self._look(context)
        if any(deadline_ns < context.wall_ns for deadline_ns in self.deadlines.values()):
            self.faults["a command has seen a time past a deadline"] = None

    def _set(self, context: Context, number: int, deadline_ns: int, left: int) -> None:
        self.deadlines[number] = deadline_ns
        context.schedule(str(number), deadline_ns, Auctions.expire(number, left), clock="wall")

    def _look(self, context: Context) -> None:
        if context.wall_ns < self.seen.get("wall", 0):
            self.faults["the time has gone back"] = None
        self.seen["wall"] = context.wall_ns


class Application:
    """Has ``count`` schedules, and records the scheduled times of their runs."""

    def __init__(self, stage: Stage, count: int) -> None:
        self._stage, self._world, self._count = stage, stage.world, count
        self.runs: defaultdict[int, list[float]] = defaultdict(list)
        self.cluster: AsyncClient

    @property
    def real_s(self) -> float:
        return self._world.nodes[0].clock.wall_ns() / SECOND_NS

    @asynccontextmanager
    async def running(self) -> AsyncIterator[AsyncClient]:
        async with self._stage.program(self._declare) as (_, self.cluster):
            for numbers in (range(first, self._count, 10) for first in range(10)):
                async with trio.open_nursery() as nursery:
                    for number in numbers:
                        nursery.start_soon(self._put, number)
            yield self.cluster

    def _declare(self, cluster: AsyncClient) -> None:
        cluster.cron(None, name="sync")(self._run)

    async def _put(self, number: int) -> None:
        options, _ = POLICIES[number % len(POLICIES)]
        await self.cluster.schedules.put(f"{number}", f"@every {PERIOD_S}s", function="sync", **options)

    async def _run(self, tick: AsyncTick) -> None:
        self.runs[int(tick.job)].append(tick.scheduled_at.timestamp())

    async def cross(self, gap: Gap, length_s: float, *faults: Callable[[], Awaitable[None]]) -> None:
        """Live through a gap, with ``faults`` during the catch-up, and check the runs."""
        await gap(self._world, length_s)
        ended_s = self.real_s
        self.runs.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._bid)
            nursery.start_soon(self._keep_checking, ended_s)
            await self._world.wait_until(lambda: self._stage.machine.state.present_ns > (ended_s - SLACK_S) * SECOND_NS)
            for fault in faults:
                await fault()
            due = [number for number in range(self._count) if _must_run(number, ended_s)]
            await self._world.wait_until(lambda: all(number in self.runs for number in due), CATCH_UP_S)
            await self._world.wait_until(lambda: self._stage.machine.state.wall_ns > ended_s * SECOND_NS)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        check_plugins(self._stage)

    async def _keep_checking(self, ended_s: float) -> None:
        """Fail at the first late run, because a replay of the whole gap would take minutes."""
        while True:
            for number, times in self.runs.items():
                options, oldest_s = POLICIES[number % len(POLICIES)]
                late_s = ended_s - min(times)
                assert late_s <= oldest_s + SLACK_S, f"a run with {options} was {late_s:.0f} s late when the gap ended"
            await trio.sleep(0.05)

    async def _bid(self) -> None:
        while True:
            with suppress(TauraftError):
                await self.cluster.submit(Auctions.bid())
            await trio.sleep(0.003 if self._stage.machine.state.wall_ns < (self.real_s - PERIOD_S) * SECOND_NS else 0.5)


def _must_run(number: int, ended_s: float) -> bool:
    """Return whether a schedule has a run that stays within its grace during the catch-up after ``ended_s``."""
    options, oldest_s = POLICIES[number % len(POLICIES)]
    if options.get("misfire") == "earliest":  # the grace of the run that it chooses ends with the current period
        return -ended_s % PERIOD_S > CATCH_UP_S
    return oldest_s >= PERIOD_S


def check_plugins(stage: Stage) -> None:
    suspended = {name: row.suspended for name, row in stage.machine.system.manifest.items() if row.suspended}
    assert not suspended, f"correct plugins are suspended: {suspended}"
    assert not (faults := list(auctions(stage).faults)), faults


def auctions(stage: Stage) -> Any:
    return stage.machine.state.fsms[Auctions.fsm_name]


# The kinds of gap. Each moves the wall clocks instead of simulating the whole time.

Gap = Callable[[World, float], Awaitable[None]]


async def step(world: World, length_s: float) -> None:
    for node in world.nodes:
        node.clock.wall_offset_s += length_s


async def stop(world: World, length_s: float) -> None:
    for node in world.nodes:
        await node.kill()
        node.clock.suspend(length_s)
    world.start_all()
    await world.wait_until(lambda: any(node.is_up for node in world.nodes))


async def lose_quorum(world: World, length_s: float) -> None:
    followers = [node for node in world.nodes if node is not world.leader]
    for node in followers:
        await node.kill()
    await trio.sleep(3)
    await step(world, length_s)
    for node in followers:
        node.start()


async def sleep(world: World, length_s: float) -> None:
    for node in world.nodes:
        node.pause()
    await trio.sleep(0.5)
    await step(world, length_s)
    for node in world.nodes:
        node.resume()


GAPS: Final[tuple[Gap, ...]] = (step, stop, lose_quorum, sleep)


@contextmanager
def slow_entries(world: World) -> Iterator[None]:
    """Let timers fire so slowly that a replay lasts for many seconds."""
    for node in world.nodes:
        node.slow_disk(lambda: 0.04)
    with patch.object(pacing, "MOST_AT_ONCE", AT_ONCE):
        yield
    for node in world.nodes:
        node.slow_disk(None)


def _length_s(random: Random) -> float:
    return random.choice((2, 12, 60)) * HOUR_S + random.uniform(0, PERIOD_S)


@forces("pass of timers left for a later entry")
@without_workload
async def cross_a_gap_with_recurring_timers(stage: Stage) -> None:
    application = Application(stage, MANY)
    async with application.running() as cluster:
        await cluster.submit(Auctions.open(0, MANY, True))
        with slow_entries(stage.world):
            await application.cross(stage.random.choice(GAPS), 60 * HOUR_S + stage.random.uniform(0, PERIOD_S))
        firings = max(auctions(stage).firings.values())
        assert firings < 30 * HOUR_S / PERIOD_S, f"a recurring timer has fired {firings} times"


@forces("pass of timers left for a later entry")
async def cross_a_gap_during_a_failover(stage: Stage) -> None:
    """Lose the leader during the catch-up, beside the usual clients and chains of deadlines."""
    application, random = Application(stage, 2 * MANY), stage.random
    async with application.running() as cluster:
        await cluster.submit(Auctions.open(MANY, MANY, False))
        fault = random.choice((stage.nemesis._kill_leader, stage.nemesis._transfer, stage.nemesis._kill_all))
        await application.cross(random.choice(GAPS), _length_s(random), fault)


@forces("pass of timers left for a later entry")
@without_workload
async def overload_cron_beside_a_plugin(stage: Stage) -> None:
    """Give cron more ticks than slow links let it fire. Nobody may be suspended."""
    names = [str(number) for number in range(4 * MANY)]
    async with stage.program() as (_, cluster):
        await cluster.submit(Auctions.open(0, MANY, True))
        for name in names:
            await cluster.schedules.put(name, "@every 1s", function="undeclared", start=_soon(stage.world))
        for one, other in permutations(stage.world.nodes, 2):
            stage.world.network.link(one.peer_id, other.peer_id).delay_s = 0.25, 0.25
        with patch.object(pacing, "MOST_AT_ONCE", AT_ONCE):
            for _ in range(20):
                await trio.sleep(1)
                check_plugins(stage)
        stage.world.calm_links()
        for name in names:
            await cluster.schedules.delete(name)


def _soon(world: World) -> datetime:
    return datetime.fromtimestamp(world.nodes[0].clock.wall_ns() // SECOND_NS + 3, UTC)
