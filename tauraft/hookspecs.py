"""The hooks that a plugin can implement. Hooks are called through pluggy.

    from tauraft import hookimpl

    @hookimpl
    def tauraft_fsms() -> list[type[FSM]]:
        return [Counter]

A plugin is a module or an object. It is found by its entry point in the group ``tauraft``, or passed in
``plugins=[...]``. ``TAURAFT_PLUGIN_AUTOLOAD=0`` turns entry points off. An implementation may leave out arguments that
it does not need. A plugin with an unknown ``tauraft_`` hook or an unknown argument is refused when it is loaded.

Each hook says where it is called. *In the engine* means in the engine's event loop, where nothing may block or do I/O.
*On the hook thread* means on a thread of the node that calls hooks one at a time. A plugin may block there, and an
exception is logged and counted without stopping the node.

The names of things that a plugin adds contain a dot, such as ``acme.dns``. Names without a dot belong to tauraft.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from tauraft.records import dataclass
from tauraft.types import Finding as Finding, Sample as Sample

if TYPE_CHECKING:
    from random import Random

    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.discovery.discovery import Discoverer
    from tauraft.facade._blocking.cluster import Client
    from tauraft.fsm import FSM
    from tauraft.storage.log_store import LogStore
    from tauraft.transport.transport import Admission, Transport

_F = TypeVar("_F", bound=Callable[..., Any])


class _Marker:
    """A pluggy marker that does not import pluggy.

    Commands such as `tauraft lock` load a bundled plugin but need no plugin manager, and importing pluggy would slow
    them down noticeably. Until pluggy is imported, the functions are only collected. ``flush`` then marks them.
    """

    def __init__(self, pluggy_class: str) -> None:
        self._pluggy_class = pluggy_class
        self._pending: list[tuple[Callable[..., Any], dict[str, Any]]] = []

    @overload
    def __call__(self, function: _F, **options: Any) -> _F: ...

    @overload
    def __call__(self, function: None = None, **options: Any) -> Callable[[_F], _F]: ...

    def __call__(self, function: Any = None, **options: Any) -> Any:
        if function is None:
            return partial(self, **options)
        if "pluggy" in sys.modules:
            return self._mark(function, options)
        self._pending.append((function, options))
        return function

    def flush(self) -> None:
        """Mark the collected functions. Marking is idempotent, so several threads may call this at once."""
        for function, options in self._pending:
            self._mark(function, options)

    def _mark(self, function: Callable[..., Any], options: dict[str, Any]) -> Any:
        return getattr(import_module("pluggy"), self._pluggy_class)("tauraft")(function, **options)


hookspec: Final = _Marker("HookspecMarker")
hookimpl: Final = _Marker("HookimplMarker")


def lazy_attributes(module: str, /, **sources: str) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for ``module`` that imports each attribute from its source module on first use.

    This lets a plugin's module offer names and still be cheap to load:

        __getattr__ = lazy_attributes(__name__, Counter="acme_counter.fsm")
    """

    def attribute(name: str) -> Any:
        if name not in sources:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(sources[name]), name)

    return attribute


# ---- arguments of hooks ----


@dataclass(frozen=True, slots=True)
class DiscoveryConfig:
    """``wanted``: the names in ``discovery=``. ``data_dir``: that of the node; None in memory."""

    namespace: str
    wanted: tuple[str, ...]
    peers: tuple[str, ...]
    data_dir: str | None


@dataclass(frozen=True, slots=True)
class LogStoreConfig:
    """``storage``: the name in ``storage=``. ``must_exist``: there was a log here before. If ``directory`` is empty then, the log was lost:
    ``open`` must raise ``LogCorrupt`` and not begin a new one.
    """

    storage: str
    namespace: str
    directory: str
    must_exist: bool


@dataclass(frozen=True, slots=True)
class TransportConfig:
    """``identity``: 32 secret bytes, the same each time this data directory is opened. ``admit``: call it before a peer's stream is
    accepted; it also asks ``tauraft_authorize``. ``random``: use it for all random numbers, so that tests can be repeated.
    """

    identity: bytes
    listen: tuple[str, ...]
    encryption_keys: tuple[bytes, ...]
    data_dir: str | None
    admit: Admission
    random: Random


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node of this process. ``data_dir``: None in memory."""

    peer_id: str
    addresses: tuple[str, ...]
    data_dir: str | None


# ---- the hooks ----


@hookspec
def tauraft_fsms() -> list[type[FSM]]:  # type: ignore[empty-body]
    """The plugin's state machines: one class for each version that it can run.

    Called once when a node starts, in the engine.
    """


@hookspec
def tauraft_discoverers(config: DiscoveryConfig) -> list[Discoverer]:  # type: ignore[empty-body]
    """Ways to find peers, each with a ``name`` like ``acme.dns``; those that ``discovery=`` names are used.

    Called when a namespace starts, in the engine; the discoverers are called there, too. If ``discovery=`` has a name that no plugin adds,
    the start fails with ``InvalidOption``.
    """


@hookspec(firstresult=True)
def tauraft_log_store(config: LogStoreConfig) -> LogStore | None:
    """The log store of a namespace, if ``config.storage`` is the plugin's own name for it, like ``acme.rocks``; otherwise None.

    Called only for names with a dot, in the engine. The store must pass ``tauraft.testing.check_log_store``. If no plugin has the name, the
    start fails with ``InvalidOption``.
    """


@hookspec(firstresult=True)
def tauraft_transport(config: TransportConfig) -> Transport | None:
    """A transport for this node in place of libp2p (or of the one in memory); None: this plugin has none.

    Called when a node starts, in the engine, where the transport is also entered. It must pass ``tauraft.testing.check_transport``, and all
    members must have the same one. Clients without a node use libp2p, or the socket of a node on their host.
    """


@hookspec
def tauraft_authorize(peer: str, namespace: str, action: str, rank: str) -> bool | None:
    """May ``peer`` do this? None: no opinion. A single False refuses. ``peer`` is a proven peer id; for processes of this host it is the
    node's own.

    ``rank``: of the key that the peer has proven: ``member``, ``operator`` or ``client``; ``guest`` for a node that asks to join with a join token. It is ``member`` for processes of this host, and
    where no keys are in use.

    ``action``: ``join`` (ask for membership, or form a cluster together), ``raft`` (replicate), ``commands`` (be a client). For a client's
    requests: ``submit:acme.counter/Add``, ``query:acme.counter/Get``, ``watch:acme.counter/counts``, ``call:sql`` (``tables``, ``browse``, ``status``, ``members``,
    ``snapshot``, ``add_voter``, ``remove_server``, ``transfer_leadership``).

    Each part of a transaction is asked about separately. The client gets ``Refused`` with the code ``not-authorized``, and nothing of its
    request reaches the log.

    Called in the engine, for every single message, by the member to which the client is connected, and by the leader for what others
    forward to it, also with the client's peer id and rank: install the plugin on all members. An exception refuses.
    """


@hookspec
def tauraft_leadership_changed(namespace: str, leader: str | None, term: int) -> None:
    """The leader of a replica in this process has changed. ``leader``: its peer id; None: unknown. On the hook thread.

    If the leader changes again before this can be called, only the newest one is reported.
    """


@hookspec
def tauraft_node_started(node: NodeInfo) -> None:
    """A node of this process has started. On the hook thread. A standby is no node until it takes over."""


@hookspec
def tauraft_node_stopping(node: NodeInfo) -> None:
    """A node of this process is about to close, and still serves. On the hook thread; the node waits for it, at most 5
    s.
    """


@hookspec
def tauraft_metrics() -> Callable[[Sequence[Sample]], None]:  # type: ignore[empty-body]
    """A function for measurements. It is called with all samples of the node every 10 s, and once when the node stops.

    This hook is called once when a node starts, in the engine; the function it returns, on the hook thread.
    """


@hookspec
def tauraft_console_pages() -> list[ConsolePage]:  # type: ignore[empty-body]
    """Return the plugin's pages for the console; see ``tauraft.console``.

    Called when the console of this process starts. The pages' functions run in the thread that serves it. If this hook
    fails, the error is logged and only this plugin's pages are missing.
    """


@hookspec
def tauraft_plotted_metrics() -> list[str]:  # type: ignore[empty-body]
    """Return the names of the metrics whose last hour the console should keep. Pages read them from ``view.numbers``.

    Called when the console of this process starts. If this hook fails, the error is logged and only this plugin's plots
    are empty.
    """


@hookspec
def tauraft_cli(group: CommandGroup) -> None:
    """Add commands to the command line with ``group.add_lazy_command`` or ``group.add_command``; see ``tauraft.cli``.

    Called when the command line looks for a command or lists its commands, for installed plugins only. A name that is
    already taken is refused. If this hook fails, only this plugin's commands are missing.
    """


@hookspec
def tauraft_doctor(client: Client) -> Iterable[Finding]:  # type: ignore[empty-body]
    """Check the plugin's state for `tauraft doctor`, and return or yield a ``Finding`` for each problem.

    Called by the command line, for installed plugins only. ``client`` only reads, from one node's own state, so it also
    works while the cluster has no leader. If this hook fails, the failure is reported as a finding.
    """
