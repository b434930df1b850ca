"""An exception in a plugin's hook, or in an object that the hook returns, is contained and blamed on that plugin."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pluggy
import pytest
import trio
import trio.testing

from tauraft import Cluster, errors, hookimpl
from tauraft.discovery.discovery import Found
from tauraft.hookspecs import DiscoveryConfig, LogStoreConfig, TransportConfig
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.keys import Rank
from tauraft.node.plugins.hook_calls import HookCalls
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing import MemoryCluster
from tauraft.transport.memory import MemoryNetwork


class Unprintable(Exception):
    def __str__(self) -> str:
        raise OSError("no words")


FAILURES = pytest.mark.parametrize("failure", [ConnectionError, SystemExit, Unprintable])


def failing(hook: str, failure: type[BaseException]) -> object:
    def fail() -> None:
        raise failure

    return SimpleNamespace(__name__="acme_broken", **{hook: hookimpl(fail)})


def calls_of(*plugins: object) -> HookCalls:
    return HookCalls(find_plugins(plugins, autoload=False).hooks, int)


class Listener:
    def __init__(self) -> None:
        self.heard: set[str] = set()

    @hookimpl
    def tauraft_node_started(self) -> None:
        self.heard.add("tauraft_node_started")

    @hookimpl
    def tauraft_node_stopping(self) -> None:
        self.heard.add("tauraft_node_stopping")

    @hookimpl
    def tauraft_leadership_changed(self) -> None:
        self.heard.add("tauraft_leadership_changed")

    @hookimpl
    def tauraft_metrics(self) -> Callable[[object], None]:
        return lambda samples: self.heard.add("tauraft_metrics")


@FAILURES
def test_a_failing_notification_is_logged_and_reaches_the_other_plugins(
    failure: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    def sink(samples: object) -> None:
        raise failure

    hooks = {"tauraft_node_started", "tauraft_node_stopping", "tauraft_leadership_changed", "tauraft_metrics"}
    listener, bad_sink = Listener(), SimpleNamespace(tauraft_metrics=hookimpl(lambda: sink))
    with MemoryCluster(plugins=[listener, bad_sink, *(failing(hook, failure) for hook in hooks)]) as cluster:
        cluster.kv.put("k", b"v")
    assert listener.heard == hooks
    for hook in hooks:
        assert f"{hook} of a plugin failed (acme_broken)" in caplog.text


@FAILURES
def test_a_failing_authorization_refuses_and_does_not_flood_the_log(
    failure: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    calls = calls_of(failing("tauraft_authorize", failure))
    assert not any(calls.may("peer", Rank.CLIENT, "/raft/app", "commands") for _ in range(3))
    assert (calls.failures.count, len(caplog.records)) == (3, 1)


def test_a_hook_wrapper_still_sees_the_answers_of_the_other_plugins() -> None:
    @pluggy.HookimplMarker("tauraft")(wrapper=True)
    def invert() -> Any:
        return [not answer for answer in (yield)]

    no = SimpleNamespace(tauraft_authorize=hookimpl(lambda: False))
    assert calls_of(no, SimpleNamespace(tauraft_authorize=invert)).may("peer", Rank.CLIENT, "/raft/app", "commands")


class Flaky:
    """A discoverer whose method named ``broken`` fails on its first call."""

    name, minimum_s = "acme.flaky", 0.0

    def __init__(self, broken: str = "", failure: type[BaseException] = OSError) -> None:
        self._broken, self._failure = broken, failure
        self.done: set[str] = set()

    def _do(self, method: str) -> None:
        if method == self._broken:
            self._broken = ""
            raise self._failure
        self.done.add(method)

    @hookimpl
    def tauraft_discoverers(self) -> list[Any]:
        return [self]

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        self._do("announce")

    async def withdraw(self) -> None:
        self._do("withdraw")

    def look(self) -> Sequence[Found]:
        self._do("look")
        return []

    async def find(self) -> AsyncIterator[Found]:
        self._do("find")
        yield Found("peer", ("somewhere",))


DISCOVERY = DiscoveryConfig("/raft/app", ("acme.flaky",), (), None)


@FAILURES
@pytest.mark.parametrize("broken", ["announce", "look", "find", "withdraw"])
def test_a_discoverer_that_fails_is_tried_again(broken: str, failure: type[BaseException]) -> None:
    flaky = Flaky(broken, failure)
    calls = calls_of(flaky)

    async def use() -> None:
        (guarded,) = calls.discoverers(DISCOVERY)
        await guarded.announce("me", ())
        with trio.move_on_after(10):
            await guarded.keep_announcing()
        assert [found.peer_id async for found in guarded.find()] == ["peer"]
        for _ in range(2):
            assert not guarded.look()
            await guarded.withdraw()

    trio.run(use, clock=trio.testing.MockClock(autojump_threshold=0))
    assert (flaky.done, calls.failures.count) == ({"announce", "look", "find", "withdraw"}, 1)


@pytest.mark.parametrize("found", [None, ["text"], [Found("peer", "address")], [Found(7, ())]])  # type: ignore[arg-type]
def test_an_invalid_discoverer_result_is_dropped_and_counted_as_a_failure(
    found: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Flaky, "look", lambda self: found)
    calls = calls_of(Flaky())
    assert (calls.discoverers(DISCOVERY)[0].look(), calls.failures.count) == ((), 1)


@pytest.mark.parametrize("broken", ["announce", "look", "find", "withdraw"])
def test_a_member_serves_although_its_discoverer_fails(broken: str, caplog: pytest.LogCaptureFixture) -> None:
    options: dict[str, Any] = {"storage": "memory", "discovery": ["acme.flaky"], "force_bootstrap": True}
    with Cluster("/raft/app", plugins=[Flaky(broken)], preset="local", **options) as cluster:
        cluster.kv.put("k", b"v")
    assert f"{broken}() of a plugin failed (acme.flaky)" in caplog.text


@FAILURES
def test_a_failing_hook_matters_only_if_no_other_plugin_provides_the_part(failure: type[BaseException]) -> None:
    broken = failing("tauraft_discoverers", failure), failing("tauraft_log_store", failure)
    shelf = SimpleNamespace(tauraft_log_store=hookimpl(lambda: SimpleNamespace(last_index=7)))
    config = LogStoreConfig("acme.shelf", "/raft/app", "", False)
    calls = calls_of(Flaky(), shelf, *broken)
    assert (len(calls.discoverers(DISCOVERY)), calls.log_store(config).last_index) == (1, 7)
    with pytest.raises(errors.InvalidOption, match="tauraft_discoverers of the plugin acme_broken failed"):
        calls_of(*broken).discoverers(DISCOVERY)
    with pytest.raises(errors.InvalidOption, match="tauraft_log_store of the plugin acme_broken failed"):
        calls_of(*broken).log_store(config)


@FAILURES
@pytest.mark.parametrize("hook", ["tauraft_fsms", "tauraft_transport"])
def test_a_failing_essential_hook_aborts_the_start_and_names_its_plugin(
    hook: str, failure: type[BaseException]
) -> None:
    with pytest.raises(errors.InvalidOption, match="acme_broken"):
        MemoryCluster(plugins=[failing(hook, failure)]).start()


@pytest.mark.parametrize("failure", [ConnectionError, SystemExit])
def test_a_failing_transport_stops_only_its_node_and_names_the_plugin(failure: type[BaseException]) -> None:
    class Wire:
        def __init__(self) -> None:
            self._inner = MemoryNetwork(Random(1)).transport("peer")

        def __getattr__(self, name: str) -> Any:
            return getattr(self._inner, name)

        async def __aenter__(self) -> Wire:
            return self

        async def __aexit__(self, *raised: object) -> None:
            pass

        def open_channel(self, *arguments: object) -> None:
            raise failure

    def provide(config: TransportConfig) -> Wire:
        return Wire()

    plugin = SimpleNamespace(__name__="acme_wire", tauraft_transport=hookimpl(provide))
    with Cluster("/raft/other", storage="memory") as other:
        with pytest.raises(errors.Shutdown, match="the transport of the plugin acme_wire failed"):
            Cluster("/raft/app", storage="memory", plugins=[plugin]).start()
        other.kv.put("k", b"v")


@pytest.mark.slow
def test_a_failing_log_store_stops_only_its_node_and_is_named_in_the_error(tmp_path: Path) -> None:
    class Shelf(SegmentLog):
        def append(self, entries: Any, hard_state: Any = None) -> None:
            raise SystemExit

    plugin = SimpleNamespace(tauraft_log_store=hookimpl(lambda config: Shelf(config.directory)))
    with Cluster("/raft/other", storage="memory") as other:
        with pytest.raises(errors.DataDirectoryError, match=r"the log store acme\.shelf of a plugin failed"):
            Cluster("/raft/app", data_dir=tmp_path / "node", storage="acme.shelf", plugins=[plugin], expect=1).start()
        other.kv.put("k", b"v")
