"""``SimulatedCluster``: several replicas in one process, for testing how an application or a plugin survives faults.

It runs the real log, Raft and session code; only sockets, disks and clocks are simulated. Time passes only in
``advance`` and while the test waits for an answer, a watch or a signal. A single-threaded test therefore runs the same
way each time, and much faster than in real time. The seed determines message delays and elections.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from random import Random
from types import TracebackType
from typing import Any, Self

import trio
import trio.testing

from tauraft import errors
from tauraft.client.links.connector import Dialer, StreamDialer
from tauraft.engine.engine import Engine
from tauraft.facade._blocking.cluster import Client
from tauraft.protocol import LeaderIs
from tauraft.simulator.world import SimulatedNode, World, deterministic_scheduling, reseed_scheduling
from tauraft.testing.rolling_upgrade import active_version, restart_with, wait_for_activation
from tauraft.testing.stepped_engine import SteppedEngine
from tauraft.testing.upgrade_warnings import print_warnings, upgrade_warnings
from tauraft.transport.transport import MessageStream, PeerUnreachable

TIMEOUT_S = 60.0  # how much simulated time the first election may take


class SimulatedCluster:
    """A cluster on a simulated network, whose replicas a test can kill, partition and upgrade.

    Replicas are numbered from 0. Entering the ``with`` block starts them and waits for a leader::

        with SimulatedCluster() as cluster:
            client = cluster.client()
            client.kv.put("k", b"v")
            cluster.kill(cluster.leader)
            assert client.kv.get("k").value == b"v"

    If a replica crashes with an exception, the next call raises that exception. Use the cluster from one thread only.

    Args:
        replicas: The number of replicas. All of them vote.
        seed: The seed for message delays and elections. The same seed gives the same run.
        namespace: The name of the cluster.
        plugins: Plugins to load in addition to the installed ones. To test ``upgrade``, pass the earlier class of a
            state machine here. It replaces the installed classes of the same and of later versions.
    """

    def __init__(
        self, *, replicas: int = 3, seed: int = 0, namespace: str = "/raft/test", plugins: Sequence[object] = ()
    ) -> None:
        if replicas < 1:
            raise errors.InvalidArgument(f"replicas must be at least 1, got {replicas}", option="replicas")
        self.namespace = namespace
        self._replicas, self._seed, self._plugins = replicas, seed, tuple(plugins)
        self._random = Random(seed)
        self._engine: SteppedEngine | None = None
        self._world: World
        self._failure: BaseException | None = None
        self._has_begun: trio.Event
        self._is_over: trio.Event
        self._clients: list[_Client] = []
        self._scheduling = deterministic_scheduling(seed)

    def __enter__(self) -> Self:
        if self._engine is not None:
            raise errors.Shutdown("a SimulatedCluster can be started only once; create a new one")
        self._scheduling.__enter__()
        self._engine = SteppedEngine(passes_in_calls=True, entropy=self._random.randbytes)
        self._engine.start()
        self._engine.do(self._begin)
        self._engine.do(lambda: self._world.wait_until(self._is_serving, TIMEOUT_S), passes=True)
        return self

    def _is_serving(self) -> bool:
        """Return whether the plugins' schemas are stored. An earlier ``upgrade`` would be checked against nothing."""
        replica = None if (leader := self._world.leader) is None else leader.replica
        return replica is not None and replica.maintenance.upkeep.is_settled

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        engine = self._running()
        engine.running_code.close()
        for client in self._clients:
            client.close()
        engine.post(lambda _: self._is_over.set(), None)
        engine.stop()
        self._scheduling.__exit__(None, None, None)
        if self._failure is not None and error is None:
            raise self._failure

    @property
    def leader(self) -> int | None:
        """The number of the replica that leads, or None.

        If several replicas consider themselves the leader, this is the one with the highest Raft term.
        """

        async def look() -> int | None:
            leader = self._world.leader
            return None if leader is None else leader.number

        found: int | None = self._do(look)
        return found

    def client(self, replica: int | None = None) -> Client:
        """Return a started client with its own session. The cluster closes it on exit, if it is still open.

        The client connects only to ``replica``. By default it connects to any replica, and prefers the leader.
        """
        node = None if replica is None else self._node(replica)
        client = _Client(self, node, self._running(), self._random.getrandbits(64))
        self._clients.append(client)
        return client.start()

    def advance(self, seconds: float | timedelta) -> None:
        """Let ``seconds`` pass. Everything that becomes due in that time happens before the call returns.

        Time waits for running jobs and workers, as in ``MemoryCluster.advance``.
        """
        self._running().advance(seconds)

    def kill(self, replica: int) -> None:
        """Stop a replica abruptly, like ``kill -9``. Its disk keeps what it wrote. Does nothing if it is down."""
        self._do(self._node(replica).kill)

    def restart(self, replica: int) -> None:
        """Start a replica again from its disk. If it is running, it is killed first."""
        node = self._node(replica)

        async def again() -> None:
            await node.kill()
            node.start()

        self._do(again)

    def partition(self, *groups: set[int]) -> None:
        """Split the network so that replicas in different groups cannot reach each other.

        The replicas that are not listed form one more group. Clients can still reach every replica. The new partition
        replaces any earlier one.
        """
        named = [sorted(self._node(one).peer_id for one in group) for group in groups]
        rest = [node.peer_id for node in self._world.nodes if not any(node.peer_id in group for group in named)]

        async def cut() -> None:
            self._world.network.heal()
            self._world.network.partition(*named, rest)

        self._do(cut)

    def heal(self) -> None:
        """Remove the partition."""

        async def heal() -> None:
            self._world.network.heal()

        self._do(heal)

    def upgrade(
        self,
        plugins: Sequence[object],
        *,
        replicas: Iterable[int] | None = None,
        after_each: Callable[[int], object] | None = None,
    ) -> None:
        """Deploy edited plugins or new versions: restart the replicas one at a time, each with ``plugins``.

        Each replica catches up before the next one stops. The call returns when the newest plugin versions that all
        replicas have installed are active, and waits for as long as a migration makes progress. It prints a warning if
        an ``upgrade`` method iterates over a table. To roll back an edit or a failed upgrade, call it
        again with the old plugins.

        Args:
            plugins: All plugins that a replica has after the upgrade. For an edit, pass only the edited class. For a
                new version, also include the version that the cluster runs now.
            replicas: The replicas to upgrade, in order. The default is all of them, with the leader last.
            after_each: Called with each replica's number once it has rejoined. It may use clients and inject faults.

        Raises:
            UpgradeFailed: A replica cannot run the cluster's state with ``plugins`` or did not catch up, or the new
                version was not activated, for example because its ``upgrade()`` raised.
        """
        leader, installed = self.leader, tuple(plugins)
        order = sorted(range(self._replicas), key=lambda one: one == leader) if replicas is None else replicas
        for node in [self._node(replica) for replica in order]:
            self._running().do(partial(restart_with, node, installed), passes=True)
            if after_each is not None:
                after_each(node.number)
        self._running().do(partial(wait_for_activation, self._world), passes=True, has_timeout=True)

        async def warnings() -> set[str]:
            return {one for node in self._world.nodes if node.replica for one in upgrade_warnings(node.replica.machine)}

        print_warnings(self._do(warnings))

    def active_version(self, fsm_name: str) -> int | None:
        """Return the active version of a state machine, or None if it is not active on any running replica."""

        async def newest() -> int | None:
            versions = [active_version(node.replica, fsm_name) for node in self._world.nodes if node.replica]
            return max(filter(None, versions), default=None)

        found: int | None = self._do(newest)
        return found

    def _node(self, replica: int) -> SimulatedNode:
        self._running()
        if type(replica) is not int:
            raise TypeError(f"replica must be an int, got {replica!r}")
        if not 0 <= replica < self._replicas:
            raise errors.InvalidArgument(
                f"replica must be between 0 and {self._replicas - 1}, got {replica}", option="replica"
            )
        return self._world.nodes[replica]

    def _running(self) -> SteppedEngine:
        if self._engine is None:
            raise errors.Shutdown("the SimulatedCluster has not been started; use it in a `with` block")
        if self._failure is not None:
            raise self._failure
        return self._engine

    def _do(self, task: Callable[[], Awaitable[Any]]) -> Any:
        return self._running().do(task)

    async def _begin(self) -> None:
        # Wait until the engine's own tasks have settled, because real threads decided the order in which they started.
        # The run is deterministic from here on.
        await trio.testing.wait_all_tasks_blocked()
        reseed_scheduling(self._seed)
        self._has_begun, self._is_over = trio.Event(), trio.Event()
        assert self._engine is not None
        self._engine.spawn(self._live, self._ended)
        await self._has_begun.wait()
        if self._failure is not None:
            raise self._failure

    async def _live(self) -> None:
        async with trio.open_nursery() as nursery:
            self._world = World(self._seed, self._replicas, nursery, self.namespace)
            self._world.timing = replace(self._world.timing, read_lag_s=0)  # queries must see all of an ``advance``
            self._world.plugins = self._plugins
            self._world.start_all()
            self._has_begun.set()
            await self._is_over.wait()
            nursery.cancel_scope.cancel()

    def _ended(self, result: Any, error: BaseException | None) -> None:
        if not self._is_over.is_set():
            self._failure = error
            self._has_begun.set()

    @property
    def world(self) -> World:
        """The underlying simulator, for faults that this class does not offer. Use it only in the engine's thread."""
        return self._world


class _Host:
    fatal_error = None
    detour = None
    unavailable_reason = ""

    def __init__(self, dialer: Dialer) -> None:
        self.dialer = dialer


class _Client(Client):
    """A client on the simulated network."""

    def __init__(self, cluster: SimulatedCluster, node: SimulatedNode | None, engine: SteppedEngine, seed: int) -> None:
        super().__init__(cluster.namespace, ["/ip4/127.0.0.1/tcp/1"], _open_host=self._enter)
        self._caller.lifecycle.own_engine = engine
        self._cluster, self._node = cluster, node
        self._random = Random(seed)
        self._name = f"client-{len(cluster._clients)}"

    @asynccontextmanager
    async def _enter(self, engine: Engine) -> AsyncIterator[Any]:
        world = self._cluster.world
        async with world.network.transport(self._name) as transport:

            async def open_stream(leader: LeaderIs | None) -> MessageStream:
                nodes = list(world.nodes) if self._node is None else [self._node]
                self._random.shuffle(nodes)
                if leader is not None:
                    nodes.sort(key=lambda node: node.peer_id != leader.peer_id)
                failure = PeerUnreachable("no replica is running")
                for node in nodes:
                    try:
                        stream: MessageStream = await transport.connect(
                            world.namespace, peer_id=node.peer_id, addresses=[f"/memory/{node.peer_id}"]
                        )
                    except PeerUnreachable as error:
                        failure = error
                    else:
                        return stream
                raise failure

            yield _Host(StreamDialer(open_stream, has_choice=self._node is None))
