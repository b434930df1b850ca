"""Defines what a subject of a dense run must provide, and gives it programs, faults and a way to fail the run."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import count
from random import Random
from typing import ClassVar, Final, NamedTuple

import trio

from tauraft import errors
from tauraft.facade.cluster import AsyncClient
from tauraft.server.state_machine import levels
from tauraft.simulator.world import NEAR_S, SimulatedNode, World
from tests.simulator.chaos.programs import Program
from tests.simulator.chaos.workload import Workload

SETTLE_S: Final = 60.0  # this is longer than any session, TTL or delay of a dense run


class BrokenPromise(AssertionError):
    """A program has seen something that the manual rules out."""


class Actor(NamedTuple):
    """A program that does only what a script tells it to. ``name`` is its address in the network."""

    name: str
    cluster: AsyncClient

    def close_link(self) -> None:
        connector = self.cluster._caller.connector
        assert connector is not None
        assert connector._attempt is not None
        connector._attempt.link_closed("the script has closed it")


class Scene:
    """The world of one dense run, with the programs that are running in it."""

    def __init__(self, world: World) -> None:
        self.world, self.workload = world, Workload(world)
        self._numbers = count(1)

    def fork(self) -> Random:
        return Random(self.world.random.getrandbits(64))

    def unique(self, prefix: str) -> str:
        return f"{prefix}/{next(self._numbers)}"

    def current(self, prefix: str, period_s: float) -> str:
        """Return a name that all programs share, and that changes every ``period_s`` seconds."""
        return f"{prefix}/{int(trio.current_time() / period_s)}"

    def require(self, is_so: object, otherwise: str) -> None:
        """Fail the run unless ``is_so``. A separate task raises the error, because a handle might swallow it."""
        if not is_so:
            self.world.nursery.start_soon(_raise, BrokenPromise(f"at {trio.current_time():.3f} s, {otherwise}"))

    async def require_none_left(self, find: Callable[[], Awaitable[object]], what: str) -> None:
        """Poll ``find`` until it returns something false, and fail the run if that takes too long."""
        deadline_s = trio.current_time() + SETTLE_S
        while left := await find():
            self.require(trio.current_time() < deadline_s, f"{what}: {left}")
            await trio.sleep(0.5)

    @asynccontextmanager
    async def actor(
        self, ttl_s: float = 30, host: SimulatedNode | None = None, *, has_choice: bool = True
    ) -> AsyncIterator[Actor]:
        """Run a program during the block. It can reach every member, unless it is on the machine of ``host``."""
        program = Program(self.world, self.fork(), (ttl_s,), self.world.client(has_choice=has_choice, host=host))
        self.world.nursery.start_soon(program.run, lambda cluster, random: trio.sleep_forever())
        try:
            await self.world.wait_until(lambda: program.is_alive)
            assert program.cluster is not None
            yield Actor(program.name, program.cluster)
        finally:
            program.kill()

    @contextmanager
    def slow_answers(self, name: str, delay_s: float) -> Iterator[None]:
        """Delay everything that the members send to the program ``name``. Its own requests arrive promptly."""
        links = [self.world.network.link(node.peer_id, name) for node in self.world.nodes]
        for link in links:
            link.delay_s = delay_s, delay_s
        try:
            yield
        finally:
            for link in links:
                link.delay_s = NEAR_S

    @contextmanager
    def cut_off(self, name: str) -> Iterator[None]:
        """Cut the links between the program or member ``name`` and all other members."""
        others = [node.peer_id for node in self.world.nodes if node.peer_id != name]
        self.world.network.partition([name], others)
        try:
            yield
        finally:
            for other in others:
                self.world.network.heal(name, other)


class Subject:
    """The operations and checks of one kind of dense run. Each method does nothing by default.

    Attributes:
        handles: The classes whose public methods the run must call, except for those in ``methods.NOT_CALLED``.
        favourite_faults: The faults to inject much more often than the others.
        spared_faults: The faults under which the manual does not promise what the subject checks.
        level: The cluster level.
        plugins: The third-party plugins of all members.
        think_s: The longest pause of a program between two steps.
    """

    handles: ClassVar[tuple[type, ...]] = ()
    favourite_faults: ClassVar[tuple[str, ...]] = ()
    spared_faults: ClassVar[tuple[str, ...]] = ()
    level: ClassVar[int] = levels.NEWEST
    plugins: ClassVar[tuple[type, ...]] = ()
    think_s: ClassVar[float] = 0.3

    def __init__(self, scene: Scene) -> None:
        self.scene, self.require = scene, scene.require

    async def script(self) -> None:
        """Force rare situations in a healthy cluster, before the programs start."""

    def prepare(self, cluster: AsyncClient) -> None:
        """Set up a program's cluster object before it starts."""

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        """Perform a few operations. Each program repeats this, and may cancel it at any point."""

    async def inspect(self, cluster: AsyncClient) -> None:
        """Check the cluster's state. Each program repeats this in a separate task, until the very end of the run."""

    def observe(self) -> None:
        """Check what the programs believe at this instant. This is called several times a second."""

    async def judge(self, cluster: AsyncClient) -> None:
        """Check the final state, after the last fault and the last step."""


@contextmanager
def tolerating_faults() -> Iterator[None]:
    """Suppress tauraft's errors, except for those which say that the call itself was wrong."""
    try:
        yield
    except errors.InvalidArgument, errors.InvalidCommand:
        raise
    except errors.TauraftError:
        pass


async def _raise(error: BaseException) -> None:
    raise error
