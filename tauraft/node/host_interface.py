"""Declares what a ``Namespace`` and its parts need from the node that runs them.

``host.NodeHost`` implements this with real files, sockets and threads, and documents each member. The pods of the chaos
test implement it in the simulator. It is used in the engine's event loop, and by the thread of a live recovery.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager
    from random import Random

    from tauraft.config import NodeOptions
    from tauraft.discovery.discovery import Discoverer
    from tauraft.engine.engine import Engine
    from tauraft.keys import Key, Rank
    from tauraft.node.copies import CopyCheck
    from tauraft.node.namespace import Namespace
    from tauraft.node.plugins.hook_calls import HookCalls
    from tauraft.node.plugins.plugin_code import PluginCode
    from tauraft.server.mesh.taubyte.server import Server as TaubyteServer
    from tauraft.server.mesh.transport import MeshTransport
    from tauraft.server.replica import Clock, Coalescer
    from tauraft.server.state_machine import MemoryRow, Registry
    from tauraft.storage.data_dir import NamespacePaths
    from tauraft.storage.file_system import FileSystem


class NamespaceHost(Protocol):
    # The process.

    options: NodeOptions
    engine: Engine
    clock: Clock
    random: Random
    registry: Registry
    hook_calls: HookCalls
    memory_limit_bytes: int | None

    @property
    def coalescer(self) -> Coalescer: ...
    @property
    def namespaces(self) -> Mapping[str, Namespace]: ...
    def age_s(self) -> float: ...
    def memory(self) -> MemoryRow | None: ...
    async def run_in_thread(self, work: Callable[[], Any]) -> Any: ...

    # The disk. A simulated one is both in memory and durable.

    snapshot_secret: bytes
    ends_with_pod: bool

    @property
    def is_in_memory(self) -> bool: ...
    @property
    def is_durable(self) -> bool: ...
    @property
    def data_dir(self) -> str: ...
    @property
    def machine_id(self) -> str: ...
    @property
    def device(self) -> int: ...
    def disk(self, namespace: str) -> tuple[FileSystem, NamespacePaths]: ...

    # The network.

    keys: tuple[Key, ...]
    copy_check: CopyCheck | None
    mesh: MeshTransport | None
    taubyte: TaubyteServer | None

    @property
    def peer_id(self) -> str: ...
    @property
    def addresses(self) -> tuple[str, ...]: ...
    @property
    def key_names(self) -> tuple[str, ...]: ...
    def identify(self) -> str: ...
    def count_peers(self) -> int: ...
    def open_discoverers(self, namespace: str) -> AbstractAsyncContextManager[Sequence[Discoverer]]: ...
    def admits(self, peer_id: str, namespace: str) -> bool: ...
    def admits_client(self, peer_id: str, namespace: str, rank: Rank) -> bool: ...
    def join_proof(self, peer_id: str) -> tuple[bytes, bytes]: ...
    def keep_keys(self, secrets: tuple[bytes, ...]) -> None: ...

    # The processes that share the data directory.

    required_plugins: list[str]
    plugin_code: PluginCode

    @property
    def is_holder(self) -> bool: ...
    @property
    def presence(self) -> str: ...
    @property
    def socket_path(self) -> str: ...
    def has_ended(self, name: str) -> bool: ...
    def has_standbys(self, namespace: str) -> bool: ...
    def stop_sharing(self, namespace: str) -> bool: ...
    def try_lock_now(self) -> None: ...
    def why_holder_is_away(self) -> str: ...
