"""Tests which events kazoo's watchers get. Each test decides when the changes reach the client."""

from __future__ import annotations

import queue
from collections.abc import Iterator

import pytest

from tauraft.handle import Frame, State
from tauraft_integrations.znodes import Node, Seen

pytest.importorskip("kazoo", reason="needs the package kazoo")

from kazoo.protocol.states import WatchedEvent

from tauraft_integrations.kazoo import REMEMBERED, KazooClient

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


@pytest.fixture
def observer() -> Iterator[Observer]:
    observer = Observer()
    observer.start()
    yield observer
    observer.client.stop()
    observer.client.close()


def test_a_replaced_znode_is_reported_as_deleted_before_its_parent_is_notified(observer: Observer) -> None:
    client = observer.client
    client.create("/db")
    client.get_children("/", observer.note)
    client.get("/db", observer.note)
    client.get_children("/db", observer.note)
    with client.transaction() as transaction:
        transaction.delete("/db")
        transaction.create("/db")
    assert observer.deliver(2) == ["DELETED /db", "DELETED /db", "CHILD /"]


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
        observer.client._connection.watches.add("data", "/", observer.note, revision)
    for revision in (1, 2, 2 * REMEMBERED - 1, 2 * REMEMBERED):
        observer.tell(State(revision, 0, ()))
    assert observer.events == ["CHANGED /"] * 3


def test_a_gap_in_the_changes_during_a_read_triggers_its_watcher(observer: Observer) -> None:
    session = observer.client._connection._session
    look = session.look

    def overtaken(path: str) -> Seen:
        seen = look(path)
        observer.tell(State(seen.revision + 1, 0, ()))
        return seen

    session.look = overtaken
    observer.client.get("/", observer.note)
    assert observer.events == ["CHANGED /"]


@pytest.mark.parametrize(("states", "expected"), [(1, []), (2, ["CHANGED /"])])
def test_only_a_state_after_the_first_triggers_a_watcher_whose_read_seems_newer(
    observer: Observer, states: int, expected: list[str]
) -> None:
    observer.client.get("/", observer.note)
    observer.client._connection._follow([State(1, 0, ())] * states)
    assert observer.deliver(states) == expected
