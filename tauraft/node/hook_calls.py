"""Calls the hooks of a node's plugins (``tauraft.hookspecs``): to tell them news, and to ask whether a peer may do something.

News (the node has started, the leader has changed, samples) is told on a separate thread, one call at a time, so that a slow or broken
plugin does not hold up the engine. For each subject only the newest news waits, so nothing piles up. Permissions are asked for in the
engine's thread, and an exception counts as a refusal. If the plugins of a node implement none of these hooks, no thread is started.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any, Final

import trio

from tauraft.administration.measurements import measurements
from tauraft.engine.background import check_callback, close_connections, must_have_run
from tauraft.engine.worker_threads import run_in_thread
from tauraft.errors import Refused
from tauraft.hookspecs import NodeInfo, Sample
from tauraft.keys import Rank
from tauraft.logs import get_logger

if TYPE_CHECKING:
    from tauraft.node.host import NodeHost
    from tauraft.replica import Authority, Replica

METRICS_INTERVAL_S: Final = 10.0
STOPPING_TIMEOUT_S: Final = 5.0
_log = get_logger("tauraft.plugins")


class HookCalls:
    """The hooks of one node. ``hooks``: pluggy's hook relay; None if there are no plugins."""

    def __init__(self, hooks: Any) -> None:
        self._hooks = hooks
        self._news: dict[Hashable, Callable[[], object]] = {}
        self._has_news = trio.Event()
        self._turn = trio.Lock()
        self._sinks: list[Callable[[Sequence[Sample]], None]] = []
        self._started: NodeInfo | None = None
        self.failures = 0

    def is_implemented(self, hook: str) -> bool:
        return self._hooks is not None and bool(getattr(self._hooks, hook).get_hookimpls())

    # Permissions.

    def may(self, peer_id: str, rank: Rank, namespace: str, action: str) -> bool:
        if not self.is_implemented("tauraft_authorize"):
            return True
        try:
            said = self._hooks.tauraft_authorize(peer=peer_id, namespace=namespace, action=action, rank=rank.word)
            for answer in said:
                must_have_run(answer)  # a coroutine would count as a yes
        except Exception:  # a plugin's code: an exception is no permission
            self._note_failure("tauraft_authorize")
            return False
        return all(said)

    def authority(self, namespace: str) -> Authority | None:
        """Returns a function (peer id, its rank, action) -> why it is refused; None if no plugin wants to be asked."""
        if not self.is_implemented("tauraft_authorize"):
            return None

        def refusal(peer_id: str, rank: Rank, action: str) -> Refused | None:
            if self.may(peer_id, rank, namespace, action):
                return None
            return Refused(
                "not-authorized",
                f"a plugin (tauraft_authorize) does not let {peer_id} do {action} in {namespace}; nothing changed",
            )

        return refusal

    # News.

    def node_started(self, node: NodeInfo) -> None:
        self._started = node
        if self.is_implemented("tauraft_node_started"):
            self._tell("started", lambda: self._hooks.tauraft_node_started(node=node))

    async def node_stopping(self, host: NodeHost) -> None:
        """Tell the plugins, with the last samples, and wait for them."""
        node, self._started = self._started, None
        if node is None:
            return
        calls: list[Callable[[], object]] = []
        if self._sinks:
            calls.append(self._samples_told(host))
        if self.is_implemented("tauraft_node_stopping"):
            calls.append(lambda: self._hooks.tauraft_node_stopping(node=node))
        with trio.move_on_after(STOPPING_TIMEOUT_S) as waited:
            async with self._turn:
                for call in [*self._news.values(), *calls]:
                    await self._call_apart(call)
                self._news.clear()
        if waited.cancelled_caught:
            _log.warning("a plugin's tauraft_node_stopping took longer than %g s; the node closes", STOPPING_TIMEOUT_S)

    def leadership_listener(self, replica: Replica) -> _Leadership | None:
        if not self.is_implemented("tauraft_leadership_changed"):
            return None
        return _Leadership(self, replica)

    def leadership_changed(self, namespace: str, leader: str | None, term: int) -> None:
        self._tell(
            ("leadership", namespace),
            lambda: self._hooks.tauraft_leadership_changed(namespace=namespace, leader=leader, term=term),
        )

    def _tell(self, about: Hashable, call: Callable[[], object]) -> None:
        self._news.pop(about, None)
        self._news[about] = call
        self._has_news.set()

    # Its tasks.

    async def run(self, host: NodeHost) -> None:
        """Until cancelled."""
        if self._hooks is None:
            return
        for sink in self._hooks.tauraft_metrics():
            try:
                check_callback(must_have_run(sink), "what tauraft_metrics returns", ["samples"])
            except TypeError:  # a plugin's error must not stop the node
                self._note_failure("tauraft_metrics")
            else:
                self._sinks.append(sink)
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

    async def _tell_samples(self, host: NodeHost) -> None:
        while True:
            await trio.sleep(METRICS_INTERVAL_S)
            self._tell("samples", self._samples_told(host))

    def _samples_told(self, host: NodeHost) -> Callable[[], object]:
        told = samples(host)

        def tell() -> None:
            for sink in self._sinks:
                must_have_run(sink(told))

        return tell

    async def _call_apart(self, call: Callable[[], object]) -> None:
        try:
            await run_in_thread(lambda: _called(call), abandon_on_cancel=True)
        except Exception:  # a plugin's error must not stop the node
            self._note_failure("a hook")

    def _note_failure(self, what: str) -> None:
        self.failures += 1
        _log.exception("%s of a plugin failed", what)


def _called(hook: Callable[[], object]) -> None:
    try:
        answers = hook()
        for answer in answers if isinstance(answers, list) else ():
            must_have_run(answer)
    finally:
        close_connections()


class _Leadership:
    """A ``ReplicaListener``."""

    def __init__(self, calls: HookCalls, replica: Replica) -> None:
        self._calls, self._replica = calls, replica

    def applied(self, index: int, outcomes: Any, events: Any) -> None:
        pass

    def leader_changed(self, leader: Any) -> None:
        replica = self._replica
        term = replica.raft.term
        self._calls.leadership_changed(replica.namespace, None if leader is None else leader.peer_id, term)


def samples(host: NodeHost, only: str | None = None) -> list[Sample]:
    """The present measurements of a node. ``only``: of its namespaces, this one alone."""
    found = [
        Sample("tauraft_loop_lag_seconds", "gauge", host.engine.lag_s),
        Sample("tauraft_hook_failures_total", "counter", float(host.hook_calls.failures)),
    ]
    for name, namespace in sorted(host.namespaces.items()):
        if namespace.replica is not None and only in (None, name):
            found += measurements(namespace.replica)
    return found
