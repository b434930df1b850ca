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
exception does not stop the node. The exception is counted in the metric ``tauraft_hook_failures_total``, and logged to
``tauraft.plugins`` at most once a minute for each hook.

The names of things that a plugin adds contain a dot, such as ``acme.dns``. Names without a dot belong to tauraft.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

if TYPE_CHECKING:
    from random import Random

    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.discovery.discovery import Discoverer
    from tauraft.facade._blocking.cluster import Client
    from tauraft.fsm import FSM
    from tauraft.http import Route
    from tauraft.storage.log_store import LogStore
    from tauraft.transport.transport import Admission, Transport
    from tauraft.types import Finding as Finding, Sample as Sample

__all__ = [
    "DiscoveryConfig", "Finding", "LogStoreConfig", "NodeInfo", "Sample", "TransportConfig", "hookimpl", "hookspec",
    "lazy_attributes", "tauraft_authorize", "tauraft_cli", "tauraft_console_pages", "tauraft_discoverers",
    "tauraft_doctor", "tauraft_fsms", "tauraft_http_routes", "tauraft_leadership_changed", "tauraft_log_store",
    "tauraft_metrics", "tauraft_node_started", "tauraft_node_stopping", "tauraft_plotted_metrics", "tauraft_transport",
]  # fmt: skip

_F = TypeVar("_F", bound=Callable[..., Any])


class _Marker:
    """Stands in for pluggy's ``hookspec`` or ``hookimpl`` decorator, without importing pluggy.

    Commands such as `tauraft lock` load a bundled plugin but need no plugin manager, and importing pluggy would slow
    them down noticeably. Until pluggy is imported, this class only remembers each function that it decorates. ``flush``
    applies the real decorator later.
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
        """Import pluggy, and apply its decorator to each function that this object has so far only remembered.

        Decorating a function twice does no harm, so this needs no lock.
        """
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

    Type checkers accept any name in such a module. To prevent that, import the names under ``if TYPE_CHECKING:``, and
    put the assignment in the ``else`` branch.
    """

    def attribute(name: str) -> Any:
        if name not in sources:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(sources[name]), name)

    return attribute


# `tauraft --help` loads this module, and importing ``tauraft.types`` would add a sixth to its time.
if not TYPE_CHECKING:
    __getattr__ = lazy_attributes(__name__, Finding="tauraft.types", Sample="tauraft.types")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


# ---- arguments of hooks ----


@dataclass(frozen=True, slots=True)
class DiscoveryConfig:
    """The argument of ``tauraft_discoverers``.

    ``wanted`` lists the discovery methods that the user passed in ``discovery=``. ``data_dir`` is the node's data
    directory, or None for a node in memory.
    """

    namespace: str
    wanted: tuple[str, ...]
    peers: tuple[str, ...]
    data_dir: str | None


@dataclass(frozen=True, slots=True)
class LogStoreConfig:
    """The argument of the hook ``tauraft_log_store``. ``storage`` is the value of the ``storage=`` option.

    ``must_exist`` is True if ``directory`` held a log before. If the directory is empty although ``must_exist`` is set,
    the log was lost. The store's ``open`` must then raise ``LogCorrupt`` instead of starting a new log.
    """

    storage: str
    namespace: str
    directory: str
    must_exist: bool


@dataclass(frozen=True, slots=True)
class TransportConfig:
    """The argument of ``tauraft_transport``.

    - ``identity`` is 32 secret bytes that are the same whenever this data directory is opened.
    - ``admit(peer_id, namespace, action, rank)`` returns whether a peer is allowed in, according to its key, the
      allow-list and the ``tauraft_authorize`` hooks. Call it before accepting a peer's stream.
    - ``random`` must be the source of all random numbers, so that tests are repeatable.
    """

    identity: bytes
    listen: tuple[str, ...]
    encryption_keys: tuple[bytes, ...]
    data_dir: str | None
    admit: Admission
    random: Random


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Describes a node of this process to the hooks. ``data_dir`` is None if the node stores its data in memory."""

    peer_id: str
    addresses: tuple[str, ...]
    data_dir: str | None


# ---- the hooks ----


@hookspec
def tauraft_fsms() -> list[type[FSM]]:  # type: ignore[empty-body]
    """Return the plugin's state machines, one class for each version that it can run.

    tauraft does not search the plugin's module for state machines, so list every class here.

    Called once when a node starts, in the engine. If this hook fails, the node does not start.
    """


@hookspec
def tauraft_discoverers(config: DiscoveryConfig) -> list[Discoverer]:  # type: ignore[empty-body]
    """Return the plugin's discoverers, which find peers.

    Each has a ``name`` such as ``acme.dns``, and is used if the ``discovery=`` option lists that name. A wrong
    address from a discoverer does no harm, because every peer must prove its identity.

    Called when a namespace starts, in the engine, where the discoverers also run. The start fails with
    ``InvalidOption`` if no plugin provides a name in ``discovery=``.

    If a discoverer raises an exception, the node logs the error and retries with backoff. A new node that finds no
    peers in the meantime may form a cluster of its own. Set the ``expect`` option to prevent that.
    """


@hookspec(firstresult=True)
def tauraft_log_store(config: LogStoreConfig) -> LogStore | None:
    """Return the log store for a namespace, or None if ``config.storage`` does not name this plugin's store.

    Called in the engine, and only for names with a dot, such as ``acme.rocks``. The store must pass
    ``tauraft.testing.check_log_store``. The start fails with ``InvalidOption`` if no plugin provides the name.
    If several plugins return a store, the node uses the first store returned.
    """


@hookspec(firstresult=True)
def tauraft_transport(config: TransportConfig) -> Transport | None:
    """Return a transport that replaces libp2p (or the in-memory transport) for this node, or None.

    Called on the engine thread when a node starts. The node enters the transport with ``async with`` on that thread.

    The transport must pass ``tauraft.testing.check_transport``, and all members must use the same transport. Clients
    without a node use libp2p, or the socket of a node on their host.

    If several plugins return a transport, the node uses the first transport returned.
    """


@hookspec
def tauraft_authorize(
    peer: str, namespace: str, action: str, rank: str, name: str | None, is_prefix: bool
) -> bool | None:
    """Decide whether ``peer`` may perform ``action``. Return True, False, or None for no opinion.

    The action is refused if any plugin returns False or raises an exception.

    ``peer`` is an authenticated peer id. For a process on the node's own host, it is the node's id. For a
    caller of the JSON API, it is ``http:`` followed by the name in its token.

    ``rank`` is the rank of the peer's key: ``member``, ``operator`` or ``client``, or ``guest`` for a node with a join
    token. Processes on the node's own host have the rank ``member``, as do all peers of a cluster without keys.

    ``action`` is ``join`` (become a member, or form a cluster together), ``raft`` (replicate the log) or ``commands``
    (connect as a client). A client's requests have actions such as ``submit:acme.counter/Add``,
    ``query:acme.counter/Get``, ``watch:acme.counter/counts`` and ``call:sql``. docs/reference/hooks.md lists all calls.

    ``name`` is the key, lock, queue or other name that the request touches, or None if it touches none. The hook is
    called once for each name. If ``is_prefix`` is true, the request may touch all names that begin with ``name``. An
    empty prefix means that it may touch any name, as SQL does, or that its names are not known.

    A refused client gets ``Refused`` with the code ``not-authorized``, and no part of its request reaches the log. Each
    part of a transaction is checked separately. A watch is checked again before changes are sent to it, and ends with
    that error when the hook no longer allows it.

    Called in the engine for every message, by the member that the client is connected to. The leader also calls it for
    forwarded requests, with the client's peer id and rank, so install the plugin on all members.
    """


@hookspec
def tauraft_leadership_changed(namespace: str, leader: str | None, term: int) -> None:
    """Report that a replica in this process has a new leader. ``leader`` is a peer id, or None if it is unknown.

    Called on the hook thread. If the leader changes again before the call, only the latest change is reported.
    """


@hookspec
def tauraft_node_started(node: NodeInfo) -> None:
    """Report that a node of this process has started.

    Called on the hook thread. If several processes share a data directory, only one of them runs the node. In each of
    the others, this hook is called only when that process takes over the node.
    """


@hookspec
def tauraft_node_stopping(node: NodeInfo) -> None:
    """Report that a node of this process is about to close, or to move to another process.

    Called on the hook thread while the node still serves requests. The node waits up to 5 s for it.
    """


@hookspec
def tauraft_metrics() -> Callable[[Sequence[Sample]], None]:  # type: ignore[empty-body]
    """Return a function that receives all of the node's samples every 10 s, and once more when the node stops.

    The hook is called once when a node starts, in the engine. The function runs on the hook thread.
    """


@hookspec
def tauraft_console_pages() -> list[ConsolePage]:  # type: ignore[empty-body]
    """Return the plugin's pages for the console; see ``tauraft.console``.

    Called when the console of this process starts. The pages' functions run in the thread that serves it. If this hook
    fails, the error is logged and only this plugin's pages are missing. A page whose name is already taken is left out,
    and the node logs an error.
    """


@hookspec
def tauraft_plotted_metrics() -> list[str]:  # type: ignore[empty-body]
    """Return the names of the metrics that this plugin plots in the console.

    The console samples each of these metrics every 10 s and keeps the last hour, for up to 500 combinations of label
    values. Pages read the values from ``view.numbers``.

    Called when the console of this process starts. If this hook fails, the error is logged and only this plugin's plots
    are empty.
    """


@hookspec
def tauraft_http_routes() -> list[Route]:  # type: ignore[empty-body]
    """Return the plugin's routes for the JSON API, made with ``tauraft.http.expose`` or ``tauraft.http.route``.

    Called when the HTTP server of this process starts. The routes run in its event loop, and must not block. If this
    hook fails, the error is logged and only this plugin's routes are missing. If a route exists already, the node logs
    an error and serves the other routes.
    """


@hookspec
def tauraft_cli(group: CommandGroup) -> None:
    """Add commands to the command line with ``group.add_lazy_command`` or ``group.add_command``; see ``tauraft.cli``.

    Called when the command line looks for a command or lists its commands, for installed plugins only. If a command's
    name is already taken, the command is left out and `tauraft --help` reports the conflict. If this hook fails, only
    this plugin's commands are missing.
    """


@hookspec
def tauraft_doctor(client: Client) -> Iterable[Finding]:  # type: ignore[empty-body]
    """Check the plugin's state for `tauraft doctor`, and return or yield a ``Finding`` for each problem.

    Called by the command line, for installed plugins only. ``client`` is read-only and reads one node's local state, so
    it also works while the cluster has no leader. If this hook fails, the failure is reported as a finding.

    The check may take up to 15 s. An urgent finding makes `tauraft doctor` exit with status 1.
    """
