"""Runs the product's own ``AsyncClient`` in a simulation, so that its deadlines, renewals and retries are tested too."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, Final, TypeAlias
from unittest.mock import patch

import trio

from tauraft.engine.bridge.calls import TrioMailbox
from tauraft.engine.engine import Engine
from tauraft.errors import Shutdown, TauraftError
from tauraft.facade.cluster import AsyncClient
from tauraft.protocol import PROTOCOLS, Hello
from tauraft.simulator.engine import SimulatedEngine
from tauraft.simulator.world import SimulatedClient, World

Main: TypeAlias = Callable[[AsyncClient, Random], Awaitable[None]]
SESSION_TTLS_S: Final = (4, 10, 10, 30)
_nursery: Final[ContextVar[trio.Nursery | None]] = ContextVar("the program's nursery", default=None)


@contextmanager
def containing_background_work() -> Iterator[None]:
    """Make a program's background tasks, such as its cron runs, pause and die with it during the block.

    The product starts them as system tasks, which belong to no simulated process. It also cancels a lost run through
    a socket, for which simulated time would not wait.
    """
    spawn_system_task = trio.lowlevel.spawn_system_task

    def spawn(work: Any, *arguments: Any, **options: Any) -> Any:
        nursery = _nursery.get()
        return spawn_system_task(work, *arguments, **options) if nursery is None else nursery.start_soon(work)

    with patch("trio.lowlevel.spawn_system_task", spawn), patch.object(TrioMailbox, "caller_of", lambda _, call: call):
        yield


class Program:
    """A process that uses the cluster: inside a member, through the socket of a member's host, or from another host.

    The place is random, unless ``route`` is passed. The program then reaches the nodes as that client would.
    """

    def __init__(
        self,
        world: World,
        random: Random,
        ttls_s: Sequence[float] = SESSION_TTLS_S,
        route: SimulatedClient | None = None,
    ) -> None:
        node, place = random.choice(world.nodes), random.choice(("member", "host", "elsewhere"))
        self._world, self._random, self._ttls_s = world, random, ttls_s
        home, host = node if place == "member" else None, node if place == "host" else None
        # This client never runs. It provides the program's name, its clock and its route to the nodes.
        self._route = route or world.client(home=home, host=host)
        self.name, self.home = self._route.name, self._route._home
        self.cluster: AsyncClient | None = None  # set while the program is connected
        self.task: trio.lowlevel.Task | None = None  # pausing this task pauses the whole program
        self._scope = trio.CancelScope()

    @property
    def is_alive(self) -> bool:
        return self.cluster is not None

    def kill(self) -> None:
        self._scope.cancel()

    async def run(self, main: Main, prepare: Callable[[AsyncClient], None] | None = None) -> None:
        """Run ``main`` until it returns or the process dies. In both cases, the session is not closed.

        ``prepare`` gets the cluster object before it starts. If the start fails, the process exits.
        """
        try:
            if self.home is None:
                await self._live(main, prepare)
            elif self.home.is_up:
                with suppress(Shutdown):
                    await self.home.engine.perform(partial(self._live, main, prepare))
        finally:
            self.kill()

    async def _live(self, main: Main, prepare: Callable[[AsyncClient], None] | None) -> None:
        self.task = trio.lowlevel.current_task()
        engine = SimulatedEngine((self.home or self._route).clock, Random(self._random.getrandbits(64)).randbytes)
        ttl_s = self._random.choice(self._ttls_s)
        # A killed program is never closed, so it could not restore this process's switch interval.
        cluster = AsyncClient(
            self._world.namespace,
            ["/ip4/127.0.0.1/tcp/1"],
            session_ttl=ttl_s,
            switch_interval=None,
            _open_host=self._open,
        )
        cluster._caller.lifecycle.own_engine = engine
        cluster._caller._hello = Hello(PROTOCOLS[0], self.name, self.name, 1)  # the real pid would change the run
        with self._scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(engine.run)
                _nursery.set(nursery if prepare else None)
                try:
                    if await _start(cluster, prepare):
                        self.cluster = cluster
                        await main(cluster, self._random)
                finally:
                    self.cluster = None
                nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def _open(self, engine: Engine) -> AsyncIterator[Any]:
        async with self._world.network.transport(self.name) as transport:
            dialer, detour = self._route.dialer(transport), self._route.detour(transport)
            yield SimpleNamespace(dialer=dialer, detour=detour, fatal_error=None, unavailable_reason="")


async def _start(cluster: AsyncClient, prepare: Callable[[AsyncClient], None] | None) -> bool:
    if prepare is not None:
        prepare(cluster)
    try:
        await cluster.start()
    except TauraftError:
        if prepare is None:
            raise
        return False  # it could not declare what it has prepared
    return True
