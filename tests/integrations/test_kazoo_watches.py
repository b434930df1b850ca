"""Tests which events kazoo's watchers get. Each test decides when the changes reach the client."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tauraft.handle import Frame, RowChange, State
from tauraft_integrations.znodes import NODES, Node, Seen
from tests.polling import wait_until

pytest.importorskip("kazoo", reason="needs the package kazoo")

from kazoo.protocol.states import Callback, WatchedEvent
from kazoo.recipe.cache import TreeCache

from tauraft_integrations.kazoo import KazooClient
from tauraft_integrations.kazoo_watches import REMEMBERED

pytestmark = pytest.mark.slow


class Observer:
    def __init__(self) -> None:
        self.client = KazooClient("tauraft:///kazoo?storage=memory&expect=1", timeout=100)
        self.client.handler.dispatch_callback = lambda callback: callback.func(*callback.args)
        self.events: list[str] = []
        self._arrived: queue.Queue[Frame[str, Node] | State[str, Node]] = queue.Queue()
        watches = self.client._connection.watches
        self.tell, watches.tell = watches.tell, self._arrived.put

    def start(self) -> None:
        self.client.start()
        self.tell(self._arrived.get(timeout=20))

    def note(self, event: WatchedEvent) -> None:
        self.events.append(f"{event.type} {event.path}")

    def deliver(self, writes: int) -> list[str]:
        for _ in range(writes):
            self.tell(self._arrived.get(timeout=20))
        events, self.events = self.events, []
        return events

    def skip(self, writes: int) -> list[str]:
        """Deliver the whole state in place of the next changes."""
        for _ in range(writes):
            self._arrived.get(timeout=20)
        with self.client._connection._cluster.watch(NODES, with_state=True) as watch:
            self.tell(next(iter(watch)))
        return self.deliver(0)


@pytest.fixture
def observer() -> Iterator[Observer]:
    observer = Observer()
    observer.start()
    yield observer
    observer.client.stop()
    observer.client.close()


@pytest.mark.parametrize("arrive", [Observer.deliver, Observer.skip])
def test_a_replaced_znode_is_reported_as_deleted_before_its_parent_is_notified(observer: Observer, arrive) -> None:
    client = observer.client
    client.create("/db")
    observer.deliver(1)
    client.get_children("/", observer.note)
    client.get("/db", observer.note)
    client.get_children("/db", observer.note)
    with client.transaction() as transaction:
        transaction.delete("/db")
        transaction.create("/db")
    assert arrive(observer, 1) == ["DELETED /db", "DELETED /db", "CHILD /"]


def test_a_child_that_exists_only_within_a_transaction_triggers_a_child_event(observer: Observer) -> None:
    observer.client.get_children("/", observer.note)
    with observer.client.transaction() as transaction:
        transaction.create("/brief")
        transaction.delete("/brief")
    assert observer.deliver(1) == ["CHILD /"]


def test_the_root_is_never_reported_as_created(observer: Observer) -> None:
    observer.client.get("/", observer.note)
    observer.client.create("/first")
    observer.client.set("/", b"")
    assert observer.deliver(2) == ["CHANGED /"]


@pytest.mark.parametrize("is_same_object", [True, False])
def test_each_read_gets_the_first_change_after_it(observer: Observer, is_same_object: bool) -> None:
    client, watcher = observer.client, observer.note
    for _ in range(3):
        client.exists("/db", watcher if is_same_object else observer.note)
        client.create("/db")
        client.delete("/db")
    assert observer.deliver(6) == ["CREATED /db"] * 3


def test_a_watcher_with_too_many_reads_keeps_its_first_and_its_latest(observer: Observer) -> None:
    for revision in range(2 * REMEMBERED):
        observer.client._connection.watches.add("data", "/", observer.note, Seen(revision, Node()))
    for revision in (1, 2, 2 * REMEMBERED - 1, 2 * REMEMBERED):
        observer.tell(Frame(revision, None, 0, (RowChange("/", Node(), Node(version=1)),)))
    assert observer.events == ["CHANGED /"] * 3


def test_a_gap_in_the_changes_during_a_read_triggers_its_watcher(observer: Observer) -> None:
    session = observer.client._connection._session
    look = session.look

    def overtaken(path: str) -> Seen:
        seen = look(path)
        observer.tell(State(seen.revision + 1, 0, (("/", Node(version=1)),)))
        return seen

    session.look = overtaken
    observer.client.get("/", observer.note)
    assert observer.events == ["CHANGED /"]


def test_a_gap_triggers_only_the_watchers_of_changed_znodes_and_names_each_change(observer: Observer) -> None:
    client, paths = observer.client, ("/same", "/set", "/deleted", "/replaced", "/parent")
    for path in paths:
        client.create(path)
        client.get_children(path, observer.note)
    for path in *paths, "/", "/created", "/same/absent":
        client.exists(path, observer.note)
    client.set("/set", b"")
    for path in "/deleted", "/replaced":
        client.delete(path)
    for path in "/replaced", "/created", "/parent/child":
        client.create(path)
    deletions = ["DELETED /deleted", "DELETED /replaced"] * 2
    assert sorted(observer.skip(11)) == sorted(["CHANGED /set", "CHILD /parent", "CREATED /created", *deletions])
    client.create("/same/absent")
    for path in "/same", "/set":
        client.set(path, b"")
    assert observer.deliver(3) == ["CREATED /same/absent", "CHILD /same", "CHANGED /same"]


@pytest.mark.parametrize("path", ["/brief", "/parent/brief"])
def test_a_znode_that_exists_only_within_a_gap_triggers_its_watcher_once(observer: Observer, path: str) -> None:
    client, depth = observer.client, path.count("/")
    client.exists(path, observer.note)
    assert observer.skip(0) == []
    client.ensure_path(path)
    client.delete("/" + path.split("/")[1], recursive=True)
    assert observer.skip(2 * depth) == [f"CHANGED {path}"]
    client.ensure_path(path)
    assert observer.deliver(depth) == []


def test_a_first_state_that_hides_a_znode_and_its_replaced_parent_triggers_the_watcher(observer: Observer) -> None:
    client = observer.client
    client._connection.watches.expect_first_state()
    client.exists("/parent/brief", observer.note)
    client.ensure_path("/parent/brief")
    client.delete("/parent", recursive=True)
    client.create("/parent")
    assert observer.skip(5) == ["CHANGED /parent/brief"]


def test_a_znode_that_is_replaced_while_the_clock_stands_still_triggers_its_watcher(observer: Observer) -> None:
    observer.client._connection.watches.add("data", "/db", observer.note, Seen(5, Node(created_revision=5)))
    observer.tell(State(7, 0, (("/db", Node(created_revision=7)),)))
    assert observer.events == ["CHANGED /db"]


def test_a_chroot_that_exists_only_within_a_gap_triggers_the_watchers_below_it(observer: Observer) -> None:
    observer.client.chroot = "/app"
    observer.client.exists("/brief", observer.note)
    observer.tell(State(10**6, 0, ()))
    assert observer.events == ["CHANGED /brief"]


def test_a_double_barrier_opens_although_a_participant_entered_within_a_gap(observer: Observer) -> None:
    client = observer.client
    entering = client.handler.spawn(client.DoubleBarrier("/barrier", 3).enter)
    wait_until(lambda: client._data_watchers.get("/barrier/ready"), "the barrier is watched", timeout_s=20)
    client.create("/barrier/second")
    observer.skip(3)
    assert entering.is_alive()
    client.create("/barrier/ready")
    observer.deliver(1)
    entering.join(20)
    assert not entering.is_alive()


@pytest.mark.parametrize("gap", ["before the read", "before the removal", "over the removal"])
def test_a_barrier_opens_despite_a_gap(observer: Observer, gap: str) -> None:
    barrier = observer.client.Barrier("/barrier")
    barrier.create()
    with ThreadPoolExecutor(1) as pool:
        has_opened = pool.submit(barrier.wait, 20)
        wait_until(lambda: observer.client._data_watchers.get("/barrier"), "the barrier is watched", timeout_s=20)
        observer.client.create("/other")
        if gap == "before the read":
            observer.tell(State(1, 0, ()))
        (observer.skip if gap == "before the removal" else observer.deliver)(2)
        assert observer.client._data_watchers.get("/barrier")
        barrier.remove()
        (observer.skip if gap == "over the removal" else observer.deliver)(1)
        assert has_opened.result()


def test_a_watcher_whose_read_has_too_high_a_revision_is_told_to_read_again(observer: Observer) -> None:
    watches = observer.client._connection.watches
    watches.expect_first_state()
    watches.add("data", "/", observer.note, Seen(10**6, Node()))
    assert observer.skip(0) == []
    assert observer.skip(0) == ["CHANGED /"]
    observer.client.get("/", observer.note)
    observer.client.set("/", b"")
    assert observer.deliver(1) == ["CHANGED /"]
    assert not observer.client._data_watchers


def settle(cache: TreeCache) -> None:
    """Wait until the cache has handled the results of all its reads, and of the reads that those cause."""
    is_idle: queue.Queue[bool] = queue.Queue()

    def check() -> bool:
        cache._in_background(lambda: is_idle.put(cache._outstanding_ops == 0))
        return is_idle.get(timeout=20)

    wait_until(check, "the cache is idle", timeout_s=20)


def run_callbacks(callbacks: list[Callback]) -> None:
    while callbacks:
        callback = callbacks.pop(0)
        callback.func(*callback.args)


@pytest.mark.parametrize("arrive", [Observer.deliver, Observer.skip])
@pytest.mark.parametrize("first", ["the listing's result", "the changes"])
def test_a_tree_cache_keeps_a_recreated_znode_that_it_lists_before_it_handles_the_deletion(
    observer: Observer, arrive, first: str
) -> None:
    client, callbacks = observer.client, []
    client.handler.dispatch_callback = callbacks.append
    client.create("/app/db", b"old", makepath=True)
    observer.deliver(2)
    with closing(TreeCache(client, "/app")) as cache:
        cache.start()
        settle(cache)
        client.create("/app/other")
        observer.deliver(1)  # the cache will list the parent for this change
        client.delete("/app/db")
        client.create("/app/db", b"new")
        if first == "the changes":
            arrive(observer, 2)
        run_callbacks([callbacks.pop(0)])
        settle(cache)
        if first == "the listing's result":
            arrive(observer, 2)
        run_callbacks(callbacks)
        settle(cache)
        assert cache.get_children("/app") == {"db", "other"}
        assert cache.get_data("/app/db").data == b"new"


def test_a_watcher_beside_a_tree_cache_gets_no_event_for_changes_before_its_listing(observer: Observer) -> None:
    client, callbacks = observer.client, []
    client.handler.dispatch_callback = callbacks.append
    client.ensure_path("/app/db")
    observer.deliver(2)
    with closing(TreeCache(client, "/app")) as cache:
        cache.start()
        settle(cache)
        client.delete("/app/db")
        client.create("/app/db")
        client.get_children("/app", observer.note)
        observer.deliver(2)
        run_callbacks(callbacks)
        settle(cache)
        assert observer.events == []
        client.create("/app/other")
        observer.deliver(1)
        run_callbacks(callbacks)
        assert observer.events == ["CHILD /app"]
        settle(cache)
