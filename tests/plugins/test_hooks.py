"""Each hook of ``tauraft.hookspecs``, implemented by a small plugin and called by a real node."""

from __future__ import annotations

import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any

import anyio
import pytest

from tauraft import Client, Cluster, errors, hookimpl
from tauraft.commands import Put
from tauraft.discovery.discovery import Found
from tauraft.fsm import FSM
from tauraft.hookspecs import DiscoveryConfig, LogStoreConfig, NodeInfo, Sample, TransportConfig
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing import MemoryCluster
from tauraft.transport.memory import MemoryNetwork
from tauraft.types import Compare
from tests.watch.board import Board, Pin  # an FSM that defines its own messages

WAIT_S = 20.0


class Telling:
    """A plugin that records the node's lifecycle and leadership events."""

    def __init__(self) -> None:
        self.told: list[tuple[Any, ...]] = []
        self._changed = threading.Condition()

    def add(self, *news: Any) -> None:
        with self._changed:
            self.told.append(news)
            self._changed.notify_all()

    def wait_for(self, what: str) -> tuple[Any, ...]:
        with self._changed:
            assert self._changed.wait_for(lambda: any(news[0] == what for news in self.told), WAIT_S), self.told
        return next(news for news in reversed(self.told) if news[0] == what)

    @hookimpl
    def tauraft_leadership_changed(self, namespace: str, leader: str | None, term: int) -> None:
        if leader is not None:
            self.add("leader", namespace, leader, term, threading.current_thread().name)

    @hookimpl
    def tauraft_node_started(self, node: NodeInfo) -> None:
        self.add("started", node)

    @hookimpl
    def tauraft_node_stopping(self, node: NodeInfo) -> None:
        self.add("stopping", node)


def test_a_plugin_is_notified_when_a_node_starts_stops_and_gets_a_leader() -> None:
    telling = Telling()
    with MemoryCluster(plugins=[telling]) as cluster:
        _, namespace, leader, term, thread = telling.wait_for("leader")
        assert (namespace, leader) == (cluster.namespace, cluster.peer_id)
        assert term == cluster.status().term
        assert thread != "tauraft-engine"
        _, node = telling.wait_for("started")
        assert node == NodeInfo(cluster.peer_id, cluster.addresses, None)
        assert not any(news[0] == "stopping" for news in telling.told)
    assert telling.told[-1] == ("stopping", node)


def test_a_cluster_in_memory_waits_for_a_stopping_hook_that_takes_real_time() -> None:
    class Slow(Telling):
        def add(self, *news: Any) -> None:
            time.sleep(0.2)
            super().add(*news)

    slow = Slow()
    with MemoryCluster(plugins=[slow]):
        pass
    assert slow.told[-1][0] == "stopping"


class Broken:
    """A plugin whose notification hooks raise. It keeps the latest metrics, in which these failures are counted."""

    def __init__(self) -> None:
        self.samples: list[Sample] = []
        self.came = threading.Semaphore(0)

    @hookimpl
    def tauraft_node_started(self) -> None:
        raise RuntimeError("at the start")

    @hookimpl
    def tauraft_leadership_changed(self) -> None:
        raise RuntimeError("at an election")

    @hookimpl
    def tauraft_metrics(self) -> Callable[[Sequence[Sample]], None]:
        return self.take

    def take(self, samples: Sequence[Sample]) -> None:
        self.samples = list(samples)
        self.came.release()

    def value(self, name: str) -> float:
        (value,) = (sample.value for sample in self.samples if sample.name == name)
        return value


def test_metrics_go_to_the_plugin_every_ten_seconds_and_once_at_the_end() -> None:
    plugin = Broken()
    with MemoryCluster(plugins=[plugin]) as cluster:
        cluster.kv.put("k", b"v")
        cluster.advance(9)
        assert not plugin.came.acquire(blocking=False)
        cluster.advance(1.5)
        assert plugin.came.acquire(timeout=WAIT_S)
        assert plugin.value("tauraft_is_leader") == 1
        assert plugin.value("tauraft_voters") == 1
        assert plugin.value("tauraft_sessions") == 1
        assert plugin.value("tauraft_revision") >= 1
        assert {dict(sample.labels).get("namespace") for sample in plugin.samples} == {None, cluster.namespace}
        at_ten_seconds = plugin.value("tauraft_applied_index")
        cluster.kv.put("k", b"w")
    assert plugin.came.acquire(timeout=WAIT_S)
    assert plugin.value("tauraft_applied_index") > at_ten_seconds


def test_a_failing_notification_hook_is_counted_and_the_node_keeps_working() -> None:
    plugin = Broken()
    with MemoryCluster(plugins=[plugin]) as cluster:
        cluster.kv.put("k", b"v")
    assert plugin.value("tauraft_hook_failures_total") == 2


def test_the_last_samples_count_the_failures_of_notifications_that_were_still_waiting() -> None:
    class SlowToFail(Broken):
        @hookimpl
        def tauraft_node_started(self) -> None:
            time.sleep(0.2)
            raise RuntimeError("at the start")

    plugin = SlowToFail()
    with MemoryCluster(plugins=[plugin]):
        pass
    assert plugin.value("tauraft_hook_failures_total") == 2


# ---- authorize ----


class Gate:
    """A plugin that denies the actions that start with a prefix in ``forbidden``, and records every request."""

    def __init__(self, *forbidden: str) -> None:
        self.forbidden = forbidden
        self.asked: list[tuple[str, str]] = []

    @hookimpl
    def tauraft_authorize(self, peer: str, namespace: str, action: str) -> bool | None:
        self.asked.append((peer, action))
        if "broken" in self.forbidden and action.startswith("submit"):
            raise RuntimeError("the directory of users does not answer")
        return False if action.startswith(self.forbidden or ("nothing",)) else None


FORBIDDEN = [
    pytest.param("submit:tauraft.kv/Put", lambda c: c.kv.put("k", b"v"), id="a command"),
    pytest.param("submit:tauraft.kv/Put", lambda c: c.transaction(Put("k", b"v")), id="in a transaction"),
    pytest.param(
        "submit:tauraft.kv/Put",
        lambda c: c.kv.transaction([Compare("k", "exists", "==", True)], then=[], otherwise=[Put("k", b"v")]),
        id="in a conditional transaction",
    ),
    pytest.param("query:tauraft.kv/Get", lambda c: c.kv.get("k"), id="a query"),
    pytest.param("query:tauraft.kv/Get", lambda c: c.kv.get("k", consistency="stale"), id="a stale query"),
    pytest.param("watch:tauraft.kv/", lambda c: c.kv.watch("k").__enter__(), id="a watch"),
    pytest.param("call:sql", lambda c: c.sql("SELECT 1"), id="SQL"),
    pytest.param("call:remove_server", lambda c: c.remove_server("somebody"), id="administration"),
]


@pytest.mark.parametrize(("action", "use"), FORBIDDEN)
def test_an_action_that_the_authorize_hook_denies_never_reaches_the_log(action: str, use: Callable[[Any], Any]) -> None:
    with MemoryCluster(plugins=[Gate(action)]) as cluster:
        before = cluster.status().commit_index
        with pytest.raises(errors.Refused, match="tauraft_authorize") as refused:
            use(cluster)
        assert refused.value.code == "not-authorized"
        assert refused.value.outcome == "not-applied"
        assert cluster.status().commit_index == before
        # Other actions are still allowed.
        cluster.lock("l").acquire().release()


@pytest.mark.slow
@pytest.mark.parametrize(("action", "use"), FORBIDDEN[:-1])
def test_an_action_that_no_authorize_hook_denies_is_allowed(action: str, use: Callable[[Any], Any]) -> None:
    gate = Gate()
    with MemoryCluster(plugins=[gate]) as cluster:
        use(cluster)
        assert any(asked.startswith(action) for _, asked in gate.asked)
        assert {peer for peer, _ in gate.asked} == {cluster.peer_id}


def test_one_denying_authorize_hook_overrides_all_that_allow() -> None:
    class Yes:
        @hookimpl
        def tauraft_authorize(self) -> bool:
            return True

    with MemoryCluster(plugins=[Yes(), Gate("submit:"), Yes()]) as cluster, pytest.raises(errors.Refused):
        cluster.kv.put("k", b"v")


def test_an_authorize_hook_that_raises_denies_the_action() -> None:
    with MemoryCluster(plugins=[Gate("broken")]) as cluster:
        with pytest.raises(errors.Refused):
            cluster.kv.put("k", b"v")
        assert cluster.kv.get("k") is None


@pytest.mark.slow
def test_the_authorize_hook_also_checks_connected_clients(tmp_path: Path) -> None:
    gate, room = Gate("submit:tauraft.kv/Put", "watch:", "call:sql"), MemoryRoom()
    data_dir = tmp_path / "node"
    with (
        Cluster("/raft/room", data_dir=data_dir, force_bootstrap=True, preset="local", plugins=[gate, room]) as cluster,
        Client("/raft/room", data_dir=data_dir) as client,
    ):
        for use in (
            lambda: client.kv.put("k", b"v"),
            lambda: client.transaction(Put("k", b"v")),
            lambda: client.kv.transaction(then=[Put("k", b"v")]),
            lambda: client.kv.watch("k").__enter__(),
            lambda: client.sql("SELECT 1"),
        ):
            with pytest.raises(errors.Refused) as refused:
                use()
            assert refused.value.code == "not-authorized"
        assert client.kv.get("k") is None
        assert client.counter("c").add() == 1
        assert (cluster.peer_id, "submit:tauraft.counters/Add") in gate.asked


# ---- discovery and transport ----


class MemoryRoom:
    """A plugin that provides an in-memory transport, and a discoverer that finds the nodes listed in ``present``."""

    def __init__(self, gate: Gate | None = None) -> None:
        self.network = MemoryNetwork(Random(1))
        self.present: dict[str, tuple[str, ...]] = {}
        self.gate = gate
        self.configs: list[DiscoveryConfig | TransportConfig] = []

    @hookimpl
    def tauraft_transport(self, config: TransportConfig) -> Any:
        self.configs.append(config)
        return self.network.transport(f"peer-{config.identity.hex()[:8]}", admit=config.admit)

    @hookimpl
    def tauraft_discoverers(self, config: DiscoveryConfig) -> list[Any]:
        self.configs.append(config)
        return [InTheRoom(self), Unwanted()]

    @hookimpl
    def tauraft_authorize(self, peer: str, namespace: str, action: str) -> bool | None:
        return None if self.gate is None else self.gate.tauraft_authorize(peer, namespace, action)


class InTheRoom:
    name, minimum_s = "acme.room", 0.0

    def __init__(self, room: MemoryRoom) -> None:
        self._room = room
        self._own = ""

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        self._own = peer_id
        self._room.present[peer_id] = tuple(addresses)

    async def withdraw(self) -> None:
        self._room.present.pop(self._own, None)

    def look(self) -> Sequence[Found]:
        return [Found(*known) for known in sorted(self._room.present.items()) if known[0] != self._own]

    async def find(self) -> AsyncIterator[Found]:
        while True:
            for found in self.look():
                yield found
            await anyio.sleep(0.05)


class Unwanted(InTheRoom):
    """A discoverer that the plugin provides, but that ``discovery=`` does not select."""

    name = "acme.unwanted"

    def __init__(self) -> None:
        pass

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        raise AssertionError("used although nobody asked for it")


def in_the_room(room: MemoryRoom, **options: Any) -> Cluster:
    return Cluster(
        "/raft/room", storage="memory", discovery=["acme.room"], plugins=[room], preset="local", expect=2, **options
    )


@pytest.mark.slow
def test_nodes_form_a_cluster_over_a_plugins_transport_and_discovery() -> None:
    room = MemoryRoom(Gate())
    one, other = in_the_room(room), in_the_room(room)
    starting = threading.Thread(target=one.start)
    starting.start()
    try:
        other.start(timeout=WAIT_S)
        starting.join(WAIT_S)
        other.kv.put("k", b"v")
        entry = one.kv.get("k")
        assert entry is not None and entry.value == b"v"
        assert {member.peer_id for member in one.members()} == {one.peer_id, other.peer_id} == set(room.present)
        assert room.gate is not None
        foreign = {(peer, action) for peer, action in room.gate.asked if action in ("join", "raft")}
        assert foreign == {(peer, action) for peer in (one.peer_id, other.peer_id) for action in ("join", "raft")}
    finally:
        other.close()
        one.close()
    assert not room.present
    assert sum(isinstance(config, TransportConfig) for config in room.configs) == 2
    assert {config for config in room.configs if isinstance(config, DiscoveryConfig)} == {
        DiscoveryConfig("/raft/room", ("acme.room",), (), None)
    }


@pytest.mark.slow
def test_a_peer_that_a_plugin_refuses_does_not_join() -> None:
    gate = Gate("join")
    room = MemoryRoom(gate)
    ended: list[BaseException] = []

    def start() -> None:
        try:
            in_the_room(room).start(timeout=3)
        except errors.TauraftError as error:
            ended.append(error)

    starting = [threading.Thread(target=start) for _ in range(2)]
    for thread in starting:
        thread.start()
    for thread in starting:
        thread.join(WAIT_S)
    assert len(ended) == 2
    assert len({peer for peer, action in gate.asked if action == "join"}) == 2, "they met, and were refused"


@pytest.mark.parametrize(("option", "value"), [("discovery", ["acme.nowhere"]), ("storage", "acme.nowhere")])
def test_a_discovery_or_storage_name_that_no_plugin_provides_fails_the_start(
    tmp_path: Path, option: str, value: Any
) -> None:
    room = MemoryRoom()
    cluster = Cluster("/raft/room", data_dir=tmp_path / "node", plugins=[room], **{option: value})
    with pytest.raises(errors.InvalidOption, match="no plugin of this process provides it") as told:
        cluster.start(timeout=WAIT_S)
    assert told.value.option == option


@pytest.mark.parametrize(("option", "value"), [("discovery", ["lokal"]), ("storage", "segmnt"), ("storage", "duckdb")])
def test_an_unknown_built_in_discovery_or_storage_name_fails_the_constructor(option: str, value: Any) -> None:
    with pytest.raises(errors.InvalidOption) as told:
        Cluster("/raft/room", **{option: value})
    assert told.value.option == option


# ---- the log ----


class Shelf:
    """A plugin that provides a log store: a ``SegmentLog`` under another name, which counts the appended entries."""

    def __init__(self, room: MemoryRoom) -> None:
        self.room = room
        self.configs: list[LogStoreConfig] = []
        self.entries = 0

    @hookimpl
    def tauraft_transport(self, config: TransportConfig) -> Any:
        return self.room.tauraft_transport(config)

    @hookimpl
    def tauraft_log_store(self, config: LogStoreConfig) -> Any:
        if config.storage != "acme.shelf":
            return None
        self.configs.append(config)
        shelf = self

        class ShelfLog(SegmentLog):
            def append(self, entries: Any, hard_state: Any = None) -> None:
                super().append(entries, hard_state)
                shelf.entries += len(entries)

        return ShelfLog(config.directory, must_exist=config.must_exist)


@pytest.mark.slow
def test_a_node_restarts_from_the_log_store_of_a_plugin(tmp_path: Path) -> None:
    shelf = Shelf(MemoryRoom())
    options: dict[str, Any] = {"data_dir": tmp_path / "node", "storage": "acme.shelf", "plugins": [shelf]}
    with Cluster("/raft/room", force_bootstrap=True, preset="local", **options) as cluster:
        cluster.kv.put("k", b"v")
    assert shelf.entries > 0
    assert [config.must_exist for config in shelf.configs] == [False, True]
    assert Path(shelf.configs[0].directory).is_dir()
    with Cluster("/raft/room", preset="local", **options) as cluster:
        entry = cluster.kv.get("k")
        assert entry is not None and entry.value == b"v"


class WithoutPrepare:
    """A log store that was written before ``LogStore`` had ``prepare``."""

    def __init__(self, store: SegmentLog) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        if name == "prepare":
            raise AttributeError(name)
        return getattr(self._store, name)


def test_a_log_store_without_the_prepare_method_is_accepted(tmp_path: Path) -> None:
    class Brings:
        @hookimpl
        def tauraft_log_store(self, config: LogStoreConfig) -> Any:
            return WithoutPrepare(SegmentLog(config.directory, must_exist=config.must_exist))

    options: dict[str, Any] = {"data_dir": tmp_path / "node", "storage": "acme.shelf", "plugins": [Brings()]}
    with Cluster("/raft/room", force_bootstrap=True, preset="local", discovery=[], **options) as cluster:
        assert cluster.kv.put("k", b"v")


# ---- loading ----


class Misspelt:
    @hookimpl
    def tauraft_fsm(self) -> list[type[FSM]]:
        return []


class WithMore:
    @hookimpl
    def tauraft_metrics(self, registry: object) -> None: ...


class NoPlugin:
    pass


@pytest.mark.parametrize(
    ("plugin", "says"),
    [
        (Misspelt(), "implements tauraft_fsm, which is not a known hook; the hooks are tauraft_authorize, tauraft_cli"),
        (WithMore(), "hook specifications: .*registry"),
        (NoPlugin(), "is not a plugin"),
    ],
    ids=["unknown hook", "unknown argument", "no hook"],
)
def test_a_plugin_with_invalid_or_no_hooks_is_refused_by_name(plugin: object, says: str) -> None:
    with pytest.raises(errors.InvalidOption, match=says) as told:
        MemoryCluster(plugins=[plugin]).start()
    assert type(plugin).__name__ in str(told.value)


class NoList:
    @hookimpl
    def tauraft_fsms(self) -> int:
        return 5


@pytest.mark.parametrize(
    ("plugin", "says"),
    [
        (NoList, r"pass an instance of it: plugins=\[NoList\(\)\]"),
        (NoList(), "must return a list of FSM classes, got 5"),
    ],
    ids=["a class", "no list"],
)
def test_a_plugin_class_or_a_wrong_hook_result_is_refused_with_the_remedy(plugin: object, says: str) -> None:
    with pytest.raises(errors.InvalidOption, match=says):
        MemoryCluster(plugins=[plugin]).start()


def test_a_module_without_hooks_is_refused_and_its_state_machine_is_suggested() -> None:
    module = ModuleType("acme_board")
    vars(module).update(FSM=FSM, Board=Board)
    with pytest.raises(
        errors.InvalidOption, match=r"is not a plugin.*: pass its class Board \(`--plugin acme_board:Board`\)$"
    ):
        MemoryCluster(plugins=[module]).start()


def test_an_installed_plugin_that_cannot_be_imported_is_named_and_may_be_left_out(
    installed: Callable[[str, str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    installed("acme_torn", "import nothing_of_that_name")
    with pytest.raises(errors.PluginMissing, match=r"repair or uninstall acme_torn$") as told:
        MemoryCluster().start()
    assert told.value.package == "acme_torn"
    monkeypatch.setenv("TAURAFT_PLUGIN_AUTOLOAD", "0")
    with MemoryCluster(plugins=[Board]) as cluster:
        assert cluster.submit(Pin("n", "text")) > 0
        with pytest.raises(errors.InvalidCommand):
            cluster.kv.put("k", b"v")


def test_two_classes_with_the_same_state_machine_name_and_version_are_refused() -> None:
    class Other(FSM, name=Board.fsm_name, version=Board.version):
        pass

    with pytest.raises(errors.InvalidOption, match=r"both define acme\.board version 1"):
        MemoryCluster(plugins=[Board, Other]).start()


@pytest.mark.slow
def test_a_state_machine_is_registered_by_a_hook_or_as_a_class() -> None:
    class Bringing:
        @hookimpl
        def tauraft_fsms(self) -> list[type[FSM]]:
            return [Board]

    for plugin in (Bringing(), Board):
        with MemoryCluster(plugins=[plugin]) as cluster:
            assert cluster.sql("SELECT count(*) FROM information_schema.tables WHERE table_name LIKE '%board%'")[0][0]
