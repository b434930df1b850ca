"""Runs complete nodes of one namespace, including formation and data directories, on an in-memory network and disks.

Each ``SimulatedHost`` runs one node. It has a disk that survives restarts, and a client that writes keys and records
which writes were acknowledged. This module reuses parts of ``tauraft.simulator``, but not its ``World``, which always
starts with one cluster that is already formed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import trio

from tauraft import hookimpl
from tauraft.client.links.connector import Connector
from tauraft.client.session import Session, State
from tauraft.config import cluster_options
from tauraft.discovery.discovery import Discoverer, Found
from tauraft.errors import Shutdown, TauraftError
from tauraft.fsm import Command, Query
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.node.host import NodeHost
from tauraft.node.namespace import Namespace
from tauraft.node.new_cluster import read_archive
from tauraft.protocol import Hello
from tauraft.server.replica.intake import confirm_read
from tauraft.server.replica.replica_config import NoEngine
from tauraft.server.state_machine.registry import load_plugins
from tauraft.simulator.clock import SimulatedClock, WorldTime
from tauraft.simulator.world import deterministic_scheduling
from tauraft.storage.data_dir import ARCHIVE_FILE
from tauraft.storage.file_system import read_whole
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost
from tauraft.transport.memory import MemoryNetwork
from tauraft_primitives.kv.messages import Get, Keys, Put
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas

NAMESPACE = "/raft/met"


class Known:
    """A discoverer that knows the addresses of all nodes, whether they run or not.

    If ``says_who`` is true, it also reports their peer ids, which a plain list of addresses cannot do.
    """

    name = "test.known"
    minimum_s = 0.5

    def __init__(self, own: str, names: Sequence[str], says_who: bool = True) -> None:
        self._found = [Found(name if says_who else None, (f"/memory/{name}",)) for name in names if name != own]

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None: ...

    async def withdraw(self) -> None: ...

    def look(self) -> Sequence[Found]:
        return self._found

    async def find(self) -> AsyncIterator[Found]:
        for found in self._found:
            yield found


class OnNetwork:
    """The plugin that provides a node's transport and discoverer."""

    def __init__(self, hosts: SimulatedHosts, name: str) -> None:
        self._hosts, self._name = hosts, name

    @hookimpl
    def tauraft_transport(self, config: Any) -> Any:
        return self._hosts.network.transport(self._name)

    @hookimpl
    def tauraft_discoverers(self, config: Any) -> Any:
        return [Known(self._name, self._hosts.names, self._hosts.says_who)]


class _Engine(NoEngine):
    at_end_of_turn = None


class SimulatedHost:
    """One node. It has a disk and, while it runs, a process that contains a client."""

    def __init__(self, hosts: SimulatedHosts, name: str) -> None:
        self.hosts, self.name = hosts, name
        self.disk = MemoryFileSystem()
        self.clock = SimulatedClock()
        self.acknowledged: set[str] = set()
        self.namespace: Namespace | None = None
        self.session: Session | None = None
        self.options: dict[str, Any] = {"discovery": ["test.known"], "bootstrap_timeout": 2.0}
        self.discoverers: list[Discoverer] | None = None  # replaces those that the options name
        self._plugin = OnNetwork(hosts, name)
        self._scope = trio.CancelScope()
        self._has_ended = trio.Event()
        self._has_ended.set()

    def start(self) -> None:
        self._scope, self._has_ended = trio.CancelScope(), trio.Event()
        self.hosts.nursery.start_soon(self._live)

    async def kill(self) -> None:
        """Kill the process as ``kill -9`` would. If the disk has already lost power, clean up the remaining tasks."""
        self.hosts.network.stop(self.name)
        self._scope.cancel()
        await self._has_ended.wait()
        self.disk.restart_process()

    async def cut_power(self) -> None:
        await self.kill()
        self.disk.reboot(self.hosts.random)

    async def _live(self) -> None:
        random = Random(self.hosts.random.getrandbits(64))
        options = cluster_options(NAMESPACE, {"storage": "memory", "preset": "local", **self.options})
        node: Any = NodeHost(options.node(), self.hosts.registry(self._plugin), self.clock, random, _Engine())  # type: ignore[arg-type]
        node._memory_files = self.disk
        if self.discoverers is not None:
            node.open_discoverers = lambda namespace: nullcontext(self.discoverers)
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(node.run)
                    await node.is_settled.wait()
                    # A node in memory draws a new secret at each start, but this one must read its earlier snapshots.
                    node.snapshot_secret = self.name.encode()
                    self.namespace = node.enter(options)
                    connector = Connector(
                        self.namespace.dialer,
                        make_session=lambda reschedule: Session(
                            ttl_ns=10 * 10**9,
                            clock=self.clock.boottime_ns,
                            random_bytes=random.randbytes,
                            reschedule=reschedule,
                        ),
                        clock=self.clock.boottime_ns,
                        random=random,
                        hello=Hello(1, self.name, self.name, 1),
                    )
                    self.session = connector.session
                    try:
                        await connector.run()
                    except* Shutdown as group:
                        if PowerLost.__name__ not in str(group.exceptions):
                            raise
                    await trio.sleep_forever()  # the process is unusable now, and waits for ``kill``
        finally:
            self.namespace = self.session = None
            self._has_ended.set()

    # Inspection.

    def __str__(self) -> str:
        namespace = self.namespace
        if namespace is None or namespace.replica is None:
            why = (
                "down"
                if namespace is None
                else namespace.fatal_error or namespace.unavailable_reason or "between clusters"
            )
            return f"{self.name}: {why}"
        replica = namespace.replica
        members = sorted(member.peer_id for member in replica.raft.membership.all_members())
        leader, data = (
            replica.roster.leader and replica.roster.leader.peer_id,
            "data" if replica.machine.state.has_data else "no data",
        )
        return f"{self.name}: {replica.roster.cluster_id.hex()[:6]} of {members}, led by {leader}, {data}"

    @property
    def cluster_id(self) -> bytes | None:
        replica = None if self.namespace is None else self.namespace.replica
        return None if replica is None or replica.raft.leader is None else replica.roster.cluster_id

    @property
    def voters(self) -> Collection[object]:
        replica = None if self.namespace is None else self.namespace.replica
        return () if replica is None else replica.raft.membership.voters

    @property
    def rivals(self) -> int:
        """The number of other clusters with data that this node knows of."""
        replica = None if self.namespace is None else self.namespace.replica
        return 0 if replica is None else len(replica.roster.rivals.known())

    @property
    def has_data(self) -> bool:
        replica = None if self.namespace is None else self.namespace.replica
        return replica is not None and replica.machine.state.has_data

    async def keys(self) -> set[str]:
        """Return the keys in this node's cluster, or an empty set while the node is moving between clusters.

        This reads from the replica directly, so it works even if the client's session is lost.
        """
        replica = None if self.namespace is None else self.namespace.replica
        if replica is None:
            return set()
        with trio.move_on_after(10) as patience:  # a replica that leaves its cluster meanwhile never answers
            await confirm_read(replica.intake)
        return set() if patience.cancelled_caught else set(replica.machine.runner.answer(Keys()))

    def archived(self, directory: Path) -> set[str]:
        """Return the keys in the backups that dissolved clusters have left on this node's disk."""
        found: set[str] = set()
        for folder in self.disk.list_directory("/"):
            path = f"/{folder}/{ARCHIVE_FILE}"
            if ".old-" in folder and self.disk.exists(path):
                copy = directory / f"{self.name}{folder}.tar"
                copy.write_bytes(read_whole(self.disk, path))
                found.update(read_archive(str(copy)).runner.answer(Keys()))
        return found

    async def write(self, key: str) -> None:
        """Write ``key`` through the node's client, and record the key if the write is acknowledged."""
        if self.session is None or self.session.state is State.LOST:
            return
        try:
            await self.submit(Put(key, b"1"))
        except TauraftError:
            return
        self.acknowledged.add(key)

    async def submit(self, command: Command[Any]) -> Any:
        session = self._started()
        return await self._answer(
            command,
            partial(
                session.submit,
                encode_message(command),
                waits=None,
                timeout_ns=None,
                plain_timeout_ns=10**10,
                declares=command.declares,
            ),
        )

    async def ask(self, query: Query[Any]) -> Any:
        session = self._started()
        return await self._answer(
            query, partial(session.ask, encode_message(query), consistency="linearizable", timeout_ns=10**10)
        )

    async def has(self, key: str) -> bool:
        return await self.ask(Get(key)) is not None

    def _started(self) -> Session:
        if self.session is None:
            raise Shutdown(f"{self.name} is down")
        return self.session

    async def _answer(self, message: Any, begin: Callable[..., object]) -> Any:
        told, has_ended = list[tuple[Any, Any]](), self._has_ended
        begin(done=lambda data, error: told.append((data, error)))
        while not told:
            if has_ended.is_set():
                raise Shutdown("its process was killed")
            await trio.sleep(0.01)
        data, error = told[0]
        if error is not None:
            raise error
        return decode_answer(message, data)


class SimulatedHosts:
    def __init__(self, seed: int, count: int, nursery: trio.Nursery) -> None:
        self.random, self.nursery = Random(seed), nursery
        self.network = MemoryNetwork(Random(self.random.getrandbits(64)), delay_s=(0.0005, 0.02))
        self.names = [f"n{number}" for number in range(count)]
        self.says_who = True  # see ``Known``
        self.by_name = {name: SimulatedHost(self, name) for name in self.names}
        self._registries: dict[OnNetwork, Any] = {}

    def registry(self, plugin: OnNetwork) -> Any:
        if plugin not in self._registries:
            self._registries[plugin] = load_plugins((plugin,))
        return self._registries[plugin]

    def clusters(self) -> set[bytes | None]:
        return {host.cluster_id for host in self.by_name.values()}

    async def until(self, holds: Callable[[], bool], seconds: float = 120) -> None:
        with self.told_when_late(seconds):
            while not holds():
                await trio.sleep(0.05)

    @contextmanager
    def told_when_late(self, seconds: float) -> Iterator[None]:
        with trio.move_on_after(seconds) as patience:
            yield
        if patience.cancelled_caught:
            raise AssertionError("not in time: " + "; ".join(str(host) for host in self.by_name.values()))

    async def formed_apart(self, *groups: Sequence[str]) -> None:
        """Partition the network into ``groups``, and wait until each group has formed its own cluster."""
        self.network.partition(*groups)
        for group in groups:
            for name in group:
                self.by_name[name].start()
        await self.until(
            lambda: (
                None not in self.clusters()
                and all(len({self.by_name[name].cluster_id for name in group}) == 1 for group in groups)
            )
        )


async def met(hosts: SimulatedHosts) -> None:
    """Let two clusters meet while messages are lost, nodes crash or lose power, and clients write at random times.

    In the end there must be either one cluster, or two that both have data. No acknowledged write may be lost.
    """
    random = hosts.random
    names = list(hosts.names)
    cut = random.randrange(1, len(names))
    await hosts.formed_apart(names[:cut], names[cut:])
    for number, name in enumerate(names):
        for other in names[number + 1 :]:
            hosts.network.set_faults(name, other, loss=random.choice((0.0, 0.02, 0.2)), duplication=0.05)
    writers = random.sample(names, random.choice((0, 0, 1, 1, 2)))

    async def writes(host: SimulatedHost) -> None:
        await trio.sleep(random.uniform(0, 6))
        for number in range(random.randint(1, 5)):
            await host.write(f"{host.name}/{number}")

    async with trio.open_nursery() as nursery:
        for name in writers:
            nursery.start_soon(writes, hosts.by_name[name])
        await trio.sleep(random.uniform(0, 2))
        hosts.network.heal()
        for _ in range(random.randint(0, 6)):
            await trio.sleep(random.choice((0.01, 0.3, 1.0, 3.0)))
            host = hosts.by_name[random.choice(names)]
            if random.random() < 0.5:
                host.disk.lose_power_after(random.randint(0, 60))
                await trio.sleep(random.uniform(0, 2))
            await random.choice((host.kill, host.cut_power))()
            await trio.sleep(random.choice((0.0, 0.5, 5.0)))
            host.start()
    for number, name in enumerate(names):
        for other in names[number + 1 :]:
            hosts.network.set_faults(name, other, loss=0.0, duplication=0.0)
    written = {key for host in hosts.by_name.values() for key in host.acknowledged}

    async def all_is_there() -> bool:
        if None in hosts.clusters() or len(hosts.clusters()) > 2:
            return False
        of_clusters = {host.cluster_id: host for host in hosts.by_name.values()}
        found = [await host.keys() for host in of_clusters.values()]
        has_data = all(host.has_data for host in of_clusters.values())
        return set().union(*found) >= written and (len(of_clusters) == 1 or has_data)

    with hosts.told_when_late(600):
        while not await all_is_there():
            await trio.sleep(1)


def play(seed: int, count: int, story: Callable[[SimulatedHosts], Awaitable[None]], *, limit_s: float = 3_600) -> None:
    async def main() -> None:
        with trio.fail_after(limit_s):
            async with trio.open_nursery() as nursery:
                await story(SimulatedHosts(seed, count, nursery))
                nursery.cancel_scope.cancel()

    check_simulated_replicas()
    with deterministic_scheduling(seed):
        trio.run(main, clock=WorldTime())
