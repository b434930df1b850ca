"""Calls the hooks of a node's plugins (``tauraft.hookspecs``).

Notifications (the node has started, the leader has changed, metrics) are delivered on a separate thread, one at a time,
so that a slow plugin does not hold up the engine. A new notification replaces an undelivered one of the same kind, so
nothing piles up. If no plugin implements these hooks, no thread is started.

All other hooks are called in the engine's thread.

``plugin_guards`` keeps the failure of one plugin from affecting the node or the other plugins.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

import trio

from tauraft.engine.background import check_callback, close_connections, must_have_run
from tauraft.engine.worker_threads import run_in_debuggable_thread
from tauraft.errors import InvalidOption, Refused, TauraftError
from tauraft.fsm.touches import Prefix, Touched
from tauraft.hookspecs import DiscoveryConfig, LogStoreConfig, NodeInfo, Sample, TransportConfig
from tauraft.hookspecs.plugin_finder import described, each_plugin
from tauraft.keys import Rank
from tauraft.node.plugins.plugin_guards import (
    GuardedDiscoverer,
    GuardedLogStore,
    PluginFailures,
    blame_transport,
    missing_from_plugins,
)
from tauraft.util.host_faults import ShortageLog
from tauraft.util.logs import get_logger
from tauraft.util.names import is_plugin_name

if TYPE_CHECKING:
    from tauraft.node.host_interface import NamespaceHost
    from tauraft.server.replica import Authority, Replica
    from tauraft.storage.log_store import LogStore

_Call: TypeAlias = tuple[str, str, Callable[[], list[Any]]]  # the plugin, the hook, and a function that calls it

METRICS_INTERVAL_S: Final = 10.0
STOPPING_TIMEOUT_S: Final = 5.0
_log = get_logger("tauraft.plugins")
Names: TypeAlias = Callable[[], Iterable[Touched]]
Asked: TypeAlias = tuple[tuple[str | None, bool], ...]

NO_NAME: Final[Asked] = ((None, False),)
ANY_NAME: Final[Asked] = (("", True),)
_READ_ALL_DATA: Final = ("call:sql", "call:browse", "call:begin_backup", "call:read_backup")


class HookCalls:
    """The hooks of one node. ``hooks`` is pluggy's hook relay, or None if there are no plugins."""

    def __init__(self, hooks: Any, clock_ns: Callable[[], int]) -> None:
        self._hooks = hooks
        self._news: dict[Hashable, list[_Call]] = {}
        self._has_news = trio.Event()
        self._turn = trio.Lock()
        self._sinks: list[tuple[str, Callable[[Sequence[Sample]], None]]] = []
        self._started: NodeInfo | None = None
        self._transport: tuple[object, str] | None = None  # a plugin's transport, and that plugin's name
        self.failures = PluginFailures(clock_ns)

    def is_implemented(self, hook: str) -> bool:
        return self._hooks is not None and bool(getattr(self._hooks, hook).get_hookimpls())

    def _calls(self, hook: str, **arguments: Any) -> list[_Call]:
        if not self.is_implemented(hook):
            return []
        return [(plugin, hook, call) for plugin, call in each_plugin(self._hooks, hook, **arguments)]

    # Parts of the node that plugins provide.

    def discoverers(self, config: DiscoveryConfig) -> list[GuardedDiscoverer]:
        """Return the plugins' discoverers that ``discovery=`` names. Raises ``InvalidOption`` if one is missing."""
        wanted = {name for name in config.wanted if is_plugin_name(name)}
        found: list[GuardedDiscoverer] = []
        failed: list[str] = []
        for plugin, hook, call in self._calls("tauraft_discoverers", config=config) if wanted else ():
            try:
                provided = [one for some in call() for one in must_have_run(some)]
                found += [GuardedDiscoverer(one, self.failures) for one in provided if one.name in wanted]
            except BaseException as error:
                failed.append(self._note_failed(plugin, hook, error))
        missing = sorted(wanted - {one.name for one in found})
        if missing:
            raise missing_from_plugins("discovery", missing[0], failed)
        return found

    def log_store(self, config: LogStoreConfig) -> LogStore:
        """Return the log store that ``storage=`` names, unopened. Raises ``InvalidOption`` if no plugin provides it."""
        failed: list[str] = []
        for plugin, hook, call in self._calls("tauraft_log_store", config=config):
            try:
                for store in call():
                    return cast("LogStore", GuardedLogStore(must_have_run(store), config.storage))
            except BaseException as error:
                failed.append(self._note_failed(plugin, hook, error))
        raise missing_from_plugins("storage", config.storage, failed)

    def transport(self, config: TransportConfig) -> Any:
        """Return a plugin's transport, or None if no plugin has one.

        Raises ``InvalidOption`` if a hook fails. Falling back to libp2p could expose a node that was meant to use
        another network.
        """
        for plugin, hook, call in self._calls("tauraft_transport", config=config):
            try:
                for transport in call():
                    self._transport = transport, plugin
                    return transport
            except TauraftError:
                raise
            except BaseException as error:
                raise InvalidOption(self._note_failed(plugin, hook, error), option="plugins") from error
        return None

    @contextmanager
    def naming_transport(self) -> Iterator[None]:
        """Turn an exception from a plugin's transport into a ``Shutdown`` that names the plugin."""
        try:
            yield
        except BaseException as error:
            blamed = None if self._transport is None else blame_transport(error, *self._transport)
            if blamed is None:
                raise
            raise blamed from blamed.__cause__

    def _note_failed(self, plugin: str, hook: str, error: BaseException) -> str:
        self.failures.note(plugin, hook, error)
        return f"{hook} of the plugin {plugin} failed ({described(error)})"

    # Permissions.

    def may(self, peer_id: str, rank: Rank, namespace: str, action: str, names: Names | None = None) -> bool:
        """Ask the plugins' authorization hooks whether a peer may do something. An exception counts as a refusal."""
        if not self.is_implemented("tauraft_authorize"):
            return True
        arguments = {"peer": peer_id, "namespace": namespace, "action": action, "rank": rank.word}
        # Hooks that take neither argument are asked once for each message, however many names it has.
        takes_names = any(
            {"name", "is_prefix"} & {*one.argnames} for one in self._hooks.tauraft_authorize.get_hookimpls()
        )
        asked = names_for_hook(action, names) if takes_names else NO_NAME
        return all(self._allows(**arguments, name=name, is_prefix=is_prefix) for name, is_prefix in asked)

    def _allows(self, **arguments: object) -> bool:
        is_allowed = True
        for plugin, call in each_plugin(self._hooks, "tauraft_authorize", **arguments):
            try:
                is_allowed &= all(map(must_have_run, call()))  # a coroutine would count as a yes
            except BaseException as error:
                self.failures.note(plugin, "tauraft_authorize", error)
                is_allowed = False
        return is_allowed

    def authority(self, namespace: str) -> Authority | None:
        """Return the function that authorizes requests, or None if no plugin implements ``tauraft_authorize``.

        The function takes a peer id, its rank and an action. It returns a ``Refused`` error, or None to allow the
        action.
        """
        if not self.is_implemented("tauraft_authorize"):
            return None

        def refusal(peer_id: str, rank: Rank, action: str, names: Names | None = None) -> Refused | None:
            if self.may(peer_id, rank, namespace, action, names):
                return None
            return Refused(
                "not-authorized",
                f"a plugin (tauraft_authorize) does not let {peer_id} do {action} in {namespace}; nothing changed",
            )

        return refusal

    # Notifications.

    def node_started(self, node: NodeInfo) -> None:
        self._started = node
        self._tell("started", self._calls("tauraft_node_started", node=node))

    async def node_stopping(self, host: NamespaceHost) -> None:
        """Call the plugins' ``tauraft_node_stopping`` hooks.

        Before that, the plugins receive any notifications that are still queued, and the node's final metrics.
        """
        node, self._started = self._started, None
        if node is None:
            return
        with trio.move_on_after(STOPPING_TIMEOUT_S) as waited:
            async with self._turn:
                for calls in list(self._news.values()):
                    await self._call_apart(calls)
                # The samples are taken only now, so that they count the failures of the calls above.
                await self._call_apart([*self._sink_calls(host), *self._calls("tauraft_node_stopping", node=node)])
                self._news.clear()
        if waited.cancelled_caught:
            _log.warning("a plugin's tauraft_node_stopping took longer than %g s; the node closes", STOPPING_TIMEOUT_S)

    def leadership_listener(self, replica: Replica) -> _Leadership | None:
        if not self.is_implemented("tauraft_leadership_changed"):
            return None
        return _Leadership(self, replica)

    def leadership_changed(self, namespace: str, leader: str | None, term: int) -> None:
        calls = self._calls("tauraft_leadership_changed", namespace=namespace, leader=leader, term=term)
        self._tell(("leadership", namespace), calls)

    def _tell(self, about: Hashable, calls: list[_Call]) -> None:
        if calls:
            self._news.pop(about, None)
            self._news[about] = calls
            self._has_news.set()

    # Tasks.

    async def run(self, host: NamespaceHost) -> None:
        """Deliver notifications until this task is cancelled."""
        if self._hooks is None:
            return
        self._sinks.clear()  # a process that has handed the node over may run it again
        for plugin, hook, call in self._calls("tauraft_metrics"):
            with self.failures.contained(plugin, hook):
                for sink in call():
                    check_callback(must_have_run(sink), "what tauraft_metrics returns", ["samples"])
                    self._sinks.append((plugin, sink))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tell_news)
            if self._sinks:
                nursery.start_soon(self._tell_samples, host)

    async def _tell_news(self) -> None:
        while True:
            await self._has_news.wait()
            self._has_news = trio.Event()
            while self._news:
                async with self._turn:
                    if self._news:
                        await self._call_apart(self._news.pop(next(iter(self._news))))

    async def _tell_samples(self, host: NamespaceHost) -> None:
        shortages = ShortageLog(_log, "collect the metrics for plugins")
        while True:
            await trio.sleep(METRICS_INTERVAL_S)
            with shortages.tolerated():
                self._tell("samples", self._sink_calls(host))

    def _sink_calls(self, host: NamespaceHost) -> list[_Call]:
        told = samples(host) if self._sinks else []
        return [(plugin, "tauraft_metrics", partial(_call_sink, sink, told)) for plugin, sink in self._sinks]

    async def _call_apart(self, calls: list[_Call]) -> None:
        if calls:
            for plugin, hook, error in await run_in_debuggable_thread(partial(_call_all, calls)):
                self.failures.note(plugin, hook, error)


def _call_sink(sink: Callable[[Sequence[Sample]], object], told: list[Sample]) -> list[Any]:
    return [sink(list(told))]


def _call_all(calls: list[_Call]) -> list[tuple[str, str, BaseException]]:
    """Make the calls on the hook thread, and return those that failed."""
    failed = []
    for plugin, hook, call in calls:
        try:
            for result in call():
                must_have_run(result)
        except BaseException as error:
            failed.append((plugin, hook, error))
        finally:
            close_connections()
    return failed


class _Leadership:
    """A ``ReplicaListener`` that passes leader changes on to the plugins."""

    def __init__(self, calls: HookCalls, replica: Replica) -> None:
        self._calls, self._replica = calls, replica

    def applied(self, index: int, outcomes: Any, events: Any) -> None:
        pass

    def leader_changed(self, leader: Any) -> None:
        replica = self._replica
        term = replica.raft.term
        self._calls.leadership_changed(replica.roster.namespace, None if leader is None else leader.peer_id, term)


def samples(host: NamespaceHost, only: str | None = None) -> list[Sample]:
    """Return the node's current metrics. ``only`` restricts them to one namespace."""
    from tauraft.server.administration.measurements import measurements

    found = [
        Sample("tauraft_loop_lag_seconds", "gauge", host.engine.lag_s),
        Sample("tauraft_hook_failures_total", "counter", float(host.hook_calls.failures.count)),
    ]
    for name, namespace in sorted(host.namespaces.items()):
        if namespace.replica is not None and only in (None, name):
            found += measurements(namespace.replica)
    return found


def names_for_hook(action: str, names: Names | None) -> Asked:
    """Return one pair of arguments for each call of the hook. A name that is not known counts as every name."""
    if names is None:
        return ANY_NAME if action in _READ_ALL_DATA else NO_NAME
    try:
        return tuple(dict.fromkeys(map(_arguments, names()))) or NO_NAME
    except Exception:  # a plugin's declaration or a client's key is faulty, which must not stop the engine
        return ANY_NAME


def _arguments(touched: Touched) -> tuple[str, bool]:
    if isinstance(touched, str):
        return touched, False
    return touched.text if isinstance(touched, Prefix) else "", True
