"""Fills a simulated cluster with the application's data, and keeps its processes running as a supervisor would."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import trio

from tauraft import AsyncClient, errors
from tauraft.commands import Enqueue
from tauraft.limits import SECOND_NS
from tauraft.simulator.world import SimulatedClient, World
from tests.simulator.chaos.programs import Main, Program
from tests.simulator.populated.plugins import COMPUTE, FIRST_RELEASE, Open, Pulse
from tests.simulator.populated.processes import (
    DECLARED_EVERY_S,
    DECLARED_JOBS,
    PARTITIONS,
    Bystander,
    Shared,
    Sizes,
    Web,
    Worker,
    gather,
)
from tests.simulator.populated.records import Records

SESSION_TTL_S: Final = 10
RESTART_S: Final = 1.0
REMIND_EVERY_S: Final = 600
LATER_S: Final = 86_400  # the delay of the items in the queue "later"
FIRST_BURST_S: Final = 15  # how long after the start all schedules are due together


class Service:
    """One process. It is started again whenever it ends, for as long as it is wanted."""

    def __init__(
        self,
        world: World,
        random: Random,
        route: Callable[[], SimulatedClient],
        main: Main,
        prepare: Callable[[AsyncClient], None] = lambda cluster: None,
    ) -> None:
        self.program: Program | None = None
        self._world, self._random = world, Random(random.getrandbits(64))
        self._route, self._main, self._prepare = route, main, prepare
        self._is_wanted = self._is_supervised = False
        self._must_close = trio.Event()

    @property
    def cluster(self) -> AsyncClient | None:
        return self.program and self.program.cluster

    def start(self) -> None:
        self._is_wanted = True
        if not self._is_supervised:
            self._is_supervised = True
            self._world.nursery.start_soon(self._supervise)

    def kill(self) -> None:
        self._is_wanted = False
        if self.program is not None:
            self.program.kill()

    async def close(self) -> None:
        """Shut the process down gracefully."""
        self._is_wanted = False
        self._must_close.set()
        await self._world.wait_until(lambda: self.program is None)

    async def _supervise(self) -> None:
        while self._is_wanted:
            self.program = Program(self._world, self._random, [SESSION_TTL_S], self._route())
            self._must_close = trio.Event()
            await self.program.run(self._live, self._prepare)
            self.program = None
            await trio.sleep(RESTART_S)
        self._is_supervised = False

    async def _live(self, cluster: AsyncClient, random: Random) -> None:
        async def work() -> None:
            try:
                await self._main(cluster, random)
            except* errors.TauraftError:
                self._must_close.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await self._must_close.wait()
            await cluster.close()
            nursery.cancel_scope.cancel()


class Application:
    """The processes and their records.

    Each member runs in a worker's process, and has a second worker on its host. The other processes are clients on
    other hosts. ``operator`` is the client with which the events and the verdicts reach the cluster.
    """

    def __init__(self, world: World, sizes: Sizes) -> None:
        self.world, self.sizes, self.random = world, sizes, Random(world.seed)
        self.records = Records(self.now_s)
        self.shared = Shared(self.records, sizes)
        self.expiries_s: dict[str, float] = {}  # of the cached keys and the once-records, in simulated time
        self.stopped_s = 0.0  # the time that was not simulated, but counts for data (SAFETY 123)
        service = partial(Service, world, self.random)
        elsewhere = partial(world.client, has_choice=True)
        routes = [partial(world.client, **{place: node}) for place in ("home", "host") for node in world.nodes]
        routes += [elsewhere] * (sizes.workers - len(routes))
        worker = Worker(self.shared)
        self.workers = [service(route, worker.main, worker.declare) for route in routes]
        self.web = service(elsewhere, Web(self.shared).main)
        self.bystander = service(elsewhere, Bystander(self.shared).main)
        self._operator = service(elsewhere, lambda cluster, random: trio.sleep_forever())
        self.services = [self._operator, self.bystander, self.web, *self.workers]

    def now_s(self) -> float:
        return self.world.nodes[0].clock.wall_ns() / SECOND_NS

    def step_clocks(self, by_s: float) -> None:
        for node in self.world.nodes:
            node.clock.wall_offset_s += by_s

    def skip(self, length_s: float) -> None:
        """Let time pass without simulating it. Unlike a step, this moves the boot clocks too."""
        self.stopped_s += length_s
        for node in self.world.nodes:
            node.clock.suspend(length_s)

    async def operator(self) -> AsyncClient:
        await self.world.wait_until(lambda: self._operator.cluster is not None, 60)
        assert self._operator.cluster is not None
        return self._operator.cluster

    async def start(self) -> None:
        world = self.world
        world.plugins, world.snapshot_commands, world.segment_bytes = (
            FIRST_RELEASE,
            10_000,
            1 << 20,
        )  # as in a real node
        COMPUTE.set(self._compute)
        self.step_clocks(-(self.now_s() + FIRST_BURST_S) % REMIND_EVERY_S)
        world.start_all()
        self._operator.start()
        await self._store_data(await self.operator())
        await self._store_schedules(await self.operator())
        self.start_processes()
        await world.wait_until(lambda: bool(self.shared.holds) and len(self.shared.partitions) == PARTITIONS)

    def start_processes(self) -> None:
        for service in self.services:
            service.start()

    def kill_processes(self) -> None:
        for service in self.services:
            service.kill()

    async def restart_bystander(self) -> None:
        self.shared.holds = []
        await self.bystander.close()
        self.bystander.start()
        await self.world.wait_until(lambda: bool(self.shared.holds), 60)

    async def _store_data(self, cluster: AsyncClient) -> None:
        await cluster.submit(Pulse.beat())
        await cluster.transaction(*map(Open, range(self.sizes.accounts)))
        await cluster.transaction(*[Enqueue("later", b"x", delay=LATER_S) for _ in range(self.sizes.of(1_000))])

        async def store(name: str) -> None:
            ttl_s = self.random.uniform(30, 3_000)
            self.expiries_s[name] = trio.current_time() + ttl_s
            if name.startswith("cache/"):
                await cluster.kv.put(name, bytes(100), ttl=ttl_s)
            else:
                await cluster.once(name, ttl=ttl_s).run(_done)

        names = [f"cache/{number}" for number in range(self.sizes.of(1_000))]
        names += [f"request/{number}" for number in range(self.sizes.of(300))]
        await gather([partial(store, name) for name in names])

    async def _store_schedules(self, cluster: AsyncClient) -> None:
        ticks, puts = self.records.ticks, []
        for number in range(DECLARED_JOBS):
            ticks.expect(f"own/{number}", DECLARED_EVERY_S)
        for user in range(self.sizes.of(200)):
            name, jitter_s = f"sync/{user}", 8 * (user % 2)
            ticks.expect(name, 60, jitter_s=jitter_s)
            options = {"function": "sync", "retries": 2, "backoff": 2, "jitter": jitter_s}
            puts.append(partial(cluster.schedules.put, name, "* * * * *", **options))
        for user in range(self.sizes.of(1_000)):
            name, grace_s = f"remind/{user}", 60 if user % 2 else None
            ticks.expect(name, REMIND_EVERY_S, grace_s=grace_s)
            options = {"function": "remind", "args": {"user": user}, "retries": 1, "grace": grace_s}
            puts.append(partial(cluster.schedules.put, name, "*/10 * * * *", **options))
        for name in ("charge/0", "charge/1"):
            ticks.expect(name, 15, is_repeated=False)
            options = {"function": "charge", "delivery": "at_most_once", "run_on": "any"}
            puts.append(partial(cluster.schedules.put, name, "@every 15s", **options))
        period_s = round(200 / self.sizes.scale)  # at full scale, a weekend has more ticks than are made up
        ticks.expect("report", period_s, makes_up=True)
        puts.append(partial(cluster.schedules.put, "report", f"@every {period_s}s", function="remind", misfire="all"))
        await gather(puts)

    def _compute(self, duration_s: float) -> None:
        """Block the member to which the current task belongs, in the same way as a slow disk does."""
        task: trio.lowlevel.Task | None = trio.lowlevel.current_task()
        while task is not None:
            for node in self.world.nodes:
                if node._task is task:
                    node._wait_for_sync(duration_s)
            task = task.parent_nursery and task.parent_nursery.parent_task


async def _done(turn: object) -> str:
    return "done"
