"""Counts the objects that each kind of hold leaves for the garbage collector, whose pauses grow with their number."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Final

import pytest
import sqlalchemy.orm  # noqa: F401  # with a database library, a hold has further records
import trio

from tauraft import Queue
from tauraft.client.waiters import Step, Submission
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_plugins.kv.fsm import KeyValue
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.dependency_internals

ROUNDS: Final = 4
HOLDS: Final = 25  # in each round
# For each kind, the most objects of one hold, and a function that acquires one.
KINDS: Final[dict[str, tuple[int, Callable[[Primitives, Queue, str], object]]]] = {
    "lock": (2, lambda cluster, queue, name: cluster.lock(name).acquire()),
    "lock with a ttl": (2, lambda cluster, queue, name: cluster.lock(name, ttl=600).acquire()),
    "reentrant lock": (3, lambda cluster, queue, name: cluster.lock(name, reentrant="session").acquire()),
    "permit": (2, lambda cluster, queue, name: cluster.semaphore(name, 1).acquire()),
    "read lock": (2, lambda cluster, queue, name: cluster.rwlock(name).read.acquire()),
    "lease": (2, lambda cluster, queue, name: cluster.lease(600)),
    "claim": (5, lambda cluster, queue, name: queue.put(name) and queue.claim(visibility=600)),
    "membership": (5, lambda cluster, queue, name: cluster.group("group").join(id=name)),
}


@pytest.fixture
def cluster() -> Iterator[Primitives]:
    host = MachineHost([KeyValue, *HOLDERS])
    with Primitives("/raft/test", Caller(host.open, timeout=5, session_ttl=60, label="test")) as cluster:
        yield cluster


def count_tracked(cluster: Primitives) -> int:
    cluster.barrier()
    for _ in range(3):  # each collection stops tracking one more level of nested tuples
        gc.collect()
    return sum(map(_counts, gc.get_objects()))


def _counts(tracked: object) -> bool:
    if type(tracked) is dict:
        return bool(tracked)  # even an empty dict is tracked, but it has no references to follow
    # trio and the session each keep about a thousand obsolete timeouts in a heap of tuples, however many holds exist.
    parts = tracked if type(tracked) is tuple else (tracked,)
    return not any(
        type(part) is trio.CancelScope or (type(part) is Submission and part.step is Step.DONE) for part in parts
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_hold_leaves_few_objects_for_the_collector(cluster: Primitives, kind: str) -> None:
    (most, acquire), queue = KINDS[kind], cluster.queue("queue")
    holds: list[object] = []
    counts = [count_tracked(cluster)]
    for _ in range(ROUNDS):
        for _ in range(HOLDS):
            holds.append(acquire(cluster, queue, str(len(holds))))
        counts.append(count_tracked(cluster))
    # Some rounds also fill caches, such as the codec of a message that is sent for the first time.
    assert min(after - before for before, after in pairwise(counts)) / HOLDS < most + 0.5


def test_a_lock_handle_does_not_pile_up_its_released_holds(cluster: Primitives) -> None:
    lock = cluster.lock("a")
    with lock as hold:
        first = weakref.ref(hold)
    with lock as hold:
        assert first() is None
