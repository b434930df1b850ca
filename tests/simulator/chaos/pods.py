"""Provides the disposable replicas, or *pods*, that ``orchestrator.py`` starts and stops.

Unlike other simulated nodes, a pod runs the product's whole ``Namespace``. It finds the others through simulated DNS,
founds, joins or restores a cluster, and writes its final backup with the code that ships. This module only stands in
for ``NodeHost``, which needs real sockets, threads and file locks.
"""

from __future__ import annotations

import math
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, cast
from unittest.mock import patch

import trio

from tauraft.config import DISPOSABLE_DEFAULTS, ClusterOptions
from tauraft.discovery.discovery import Discoverer
from tauraft.discovery.dns import DnsDiscoverer
from tauraft.engine.engine import Engine
from tauraft.keys import Key, Rank
from tauraft.node import participant as product
from tauraft.node.assembly import Assembly, assemble
from tauraft.node.backups.restorer import Restorer
from tauraft.node.backups.storage import BackupStorage
from tauraft.node.copies import CopyCheck
from tauraft.node.namespace import Namespace
from tauraft.node.plugins.hook_calls import HookCalls
from tauraft.node.plugins.plugin_code import PluginCode
from tauraft.protocol import Hello
from tauraft.server.replica import Clock, Coalescer, ReplicaConfig
from tauraft.server.state_machine import MemoryRow
from tauraft.simulator.engine import SimulatedEngine
from tauraft.simulator.host_socket import SOCKET, serve_socket
from tauraft.simulator.world import SimulatedNode, World
from tauraft.storage.data_dir import NamespacePaths
from tauraft.storage.file_system import FileSystem
from tauraft.transport.transport import Transport

if TYPE_CHECKING:
    from tauraft.server.mesh.taubyte.server import Server as TaubyteServer
    from tauraft.server.mesh.transport import MeshTransport

SERVICE: Final = "app:4001"  # the DNS name and port of all pods


class Pod(SimulatedNode):
    """A replica with a new identity and an empty disk. It has only the main namespace."""

    def __init__(self, world: World, number: int, expect: int, *, is_disposable: bool = True) -> None:
        super().__init__(world, number)
        self._random = Random(world.random.getrandbits(64))
        self._options = ClusterOptions(
            world.namespace,
            expect=expect,
            disposable=is_disposable,
            max_voters=world.max_voters,
            bootstrap_timeout=2.0,
            backup_interval=world.backup_interval_s,
            backup_keep=world.backup_keep,
            **cast(dict[str, Any], DISPOSABLE_DEFAULTS),
        )
        self.namespace: Namespace | None = None
        self._standby_until_s = -math.inf  # when the other process of this pod closes
        self._is_taking_over = False
        self.key_names: tuple[str, ...] = ()  # as the backup folder sees them
        self.storage: BackupStorage | None = None  # None means the storage that the world has at each start

    @property
    def is_ready(self) -> bool:
        """Whether this pod has a leader, and has applied the log up to its own admission."""
        replica = self.replica
        return bool(replica and replica.raft.leader and replica.roster.me in replica.machine.membership.all_members())

    async def terminate(self, standby_s: float = 0.0) -> str:
        """Close as a process does on SIGTERM, and exit. Return why the pod could not leave, or an empty string.

        With ``standby_s``, the pod has a second process, which closes that much later and may take over the node.
        """
        self._standby_until_s = trio.current_time() + standby_s
        problem, is_standby_left = await self.engine.perform(self._close)
        await self.kill()
        return await self._take_over() if is_standby_left else str(problem)

    async def _take_over(self) -> str:
        """Run the node in the standby, until that process closes too."""
        self.namespace, self._is_taking_over = None, True
        self.start()
        await self.world.wait_until(lambda: self.namespace is not None)
        await trio.sleep_until(self._standby_until_s)
        return await self.terminate()

    async def _close(self) -> tuple[str, bool]:
        assert self.namespace is not None
        shutdown = self.namespace.shutdown
        problem = await shutdown.leave(self.clock.boottime_ns, self._random, Hello(1, "", "", 1))
        is_standby_left = self._has_standby()
        await shutdown.stop()
        return problem, is_standby_left

    def _has_standby(self) -> bool:
        return trio.current_time() < self._standby_until_s

    async def stop_without_leaving(self) -> None:
        """Write the final backup and exit as a member, as a pod does whose attempt to leave has failed."""
        assert self.namespace is not None
        await self.engine.perform(self.namespace.end)
        await self.kill()

    async def _live(self, scope: trio.CancelScope) -> None:
        self._task = trio.lowlevel.current_task()
        try:
            with scope, tempfile.TemporaryDirectory() as scratch:
                async with self.world.network.transport(self.peer_id) as transport, trio.open_nursery() as tasks:
                    self.engine = _Engine(self.clock, self._random.randbytes)
                    self.engine.pod = self
                    await tasks.start(self.engine.run)
                    host = _Host(self)
                    tasks.start_soon(host.coalescer.run)
                    self.namespace = namespace = Namespace(host, self._options, None)
                    participant = namespace.participant = _Participant(namespace)
                    participant._backup_storage = self.storage or self.world.backup_storage
                    participant.scratch = f"{scratch}/restoring"
                    namespace.has_ended = trio.Event()
                    namespace.users = 1
                    if participant._backup_folder is not None:
                        participant._backup_folder.key_names = lambda: self.key_names
                    if self._is_taking_over:  # a standby has been a client of the node
                        namespace.seen.peer_id, self._is_taking_over = self.peer_id, False
                    await namespace.run(transport)
                    self.replica, self.assemblies = None, {}
                    if namespace.has_failed.is_set():
                        self._on_failure(namespace.fatal_error)
        finally:
            self.replica = self._task = None
            self.assemblies = {}
            self._ended.set()

    def _on_failure(self, error: BaseException | None) -> None:
        raise AssertionError(f"{self.peer_id} has failed: {error}") from error

    def discoverers(self) -> list[Discoverer]:
        return [DnsDiscoverer(SERVICE)]


class _Host:
    """The ``NamespaceHost`` of the process that runs a pod's node."""

    is_in_memory = True  # this turns off the crash marker and the history, which use real files
    is_durable = is_holder = True
    ends_with_pod = False
    data_dir, socket_path, device, snapshot_secret = "/node", "", 1, b""
    keys: tuple[Key, ...] = ()
    key_names = addresses = ()
    memory_limit_bytes: int | None = None
    copy_check: CopyCheck | None = None
    mesh: MeshTransport | None = None
    taubyte: TaubyteServer | None = None

    def __init__(self, pod: Pod) -> None:
        self._pod, self._began_ns = pod, pod.clock.monotonic_ns()
        self.clock: Clock = pod.clock
        self.engine: Engine = pod.engine
        self.options, self.random, self.presence = pod._options.node(), pod._random, pod.presence
        self.peer_id = self.machine_id = pod.peer_id
        self.coalescer = Coalescer(pod.clock, pod.world.timing)
        self.registry = pod.world.registry(pod.plugins, pod.newest_level, lazily=True)
        self.hook_calls = HookCalls(None, pod.clock.monotonic_ns)
        self.plugin_code = PluginCode(self.registry)
        self.required_plugins: list[str] = []
        self.namespaces: dict[str, Namespace] = {}

    def age_s(self) -> float:
        return (self.clock.monotonic_ns() - self._began_ns) / 1e9

    def memory(self) -> MemoryRow | None:
        return self._pod.memory

    async def run_in_thread(self, work: Callable[[], Any]) -> Any:
        return await self._pod._run_in_worker(work)

    def disk(self, namespace: str) -> tuple[FileSystem, NamespacePaths]:
        return self._pod.disk, NamespacePaths(self._pod.make_folder(namespace))

    def identify(self) -> str:
        return self.peer_id

    def count_peers(self) -> int:
        return 0

    def open_discoverers(self, namespace: str) -> nullcontext[list[Discoverer]]:
        return nullcontext(self._pod.discoverers())

    def admits(self, peer_id: str, namespace: str) -> bool:
        return True

    def admits_client(self, peer_id: str, namespace: str, rank: Rank) -> bool:
        return True

    def join_proof(self, peer_id: str) -> tuple[bytes, bytes]:
        return b"", b""

    def keep_keys(self, secrets: tuple[bytes, ...]) -> None:
        raise AssertionError("a pod has no join token")

    def has_ended(self, name: str) -> bool:
        return self._pod.has_ended(name)

    def has_standbys(self, namespace: str) -> bool:
        return self._pod._has_standby()

    def stop_sharing(self, namespace: str) -> bool:
        return not self._pod._has_standby()

    def try_lock_now(self) -> None:
        pass

    def why_holder_is_away(self) -> str:
        return ""


class _Engine(SimulatedEngine):
    pod: Pod


class _Participant(product.Participant):
    scratch: str  # a real directory, because a restorer downloads to real files

    async def _serve(self, *arguments: Any) -> Any:
        ended = await super()._serve(*arguments)
        pod = cast(_Engine, self._node.engine).pod
        pod.replica, pod.assemblies = None, {}
        arguments[0].stop_serving(self._options.namespace + SOCKET)
        return ended

    def _restorer(self, paths: NamespacePaths) -> Restorer | None:
        node, name = self._node, self._options.namespace
        if self._backup_folder is None:
            return None
        return Restorer(
            self._backup_folder, name, node.registry, node.clock, node.random, node.run_in_thread, self.scratch
        )


@contextmanager
def assembling_pods() -> Iterator[None]:
    """Give each pod's replica the world's settings, and show it to the clients and the checkers."""
    with patch.object(product, "assemble", _assemble):
        yield


async def _assemble(
    record: Any,
    open_log: Any,
    snapshots: Any,
    transport: Transport,
    config: ReplicaConfig,
    services: Any,
    **options: Any,
) -> Assembly:
    assert isinstance(config.engine, _Engine)
    pod = config.engine.pod
    config = replace(
        config,
        timing=pod.world.timing,
        snapshot_commands=pod.world.snapshot_commands,
        whereabouts=replace(config.whereabouts, host=pod.peer_id),
    )
    assembly = await assemble(record, open_log, snapshots, transport, config, services, **options)
    transport.serve(config.namespace + SOCKET, partial(serve_socket, assembly.service))
    pod.assemblies, pod.incarnation = {config.namespace: assembly}, record.incarnation
    pod.replica, pod.administration, pod.service = assembly.replica, assembly.administration, assembly.service
    return assembly
