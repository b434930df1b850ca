"""Limits the number of tauraft function calls that a put, a get, a lock or idle time costs, in the client and three members.

``tests/transport/test_carrier_calls.py`` counts the calls for a message on a real connection.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import trio

from tauraft.simulator import world
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing import SimulatedCluster
from tests.counting import Counter, budget
from tests.simulator.chaos.checkers import invariants
from tests.simulator.counted_operations import Operation, getting, make_links_alike, putting

CALLS = 40  # few enough to end before the next snapshot, which simulated nodes take very often


@pytest.fixture(autouse=True)
def _without_checkers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out the checkers, because their calls of tauraft's functions would be counted."""
    monkeypatch.setattr(invariants, "attach_checkers", lambda replica: None)


def locking(client: Any) -> Operation:
    def take_and_give_back() -> None:
        with client.lock("l"):
            pass

    return take_and_give_back


MEASURED_CALLS = {putting: 610, getting: 287, locking: 1435}


@pytest.mark.slow
@pytest.mark.parametrize("begin", list(MEASURED_CALLS))
def test_an_operation_stays_within_its_budget_of_python_calls(begin: Callable[[Any], Operation], monkeypatch) -> None:
    # A simulated log starts a new segment every 64 KiB, and whether that happens during the count depends on how long the
    # plugins' schemas are.
    monkeypatch.setattr(world, "SegmentLog", lambda *args, **kw: SegmentLog(*args, **kw | {"segment_bytes": 1 << 20}))
    with SimulatedCluster() as cluster:
        make_links_alike(cluster)
        operation = begin(cluster.client(cluster.leader))
        for _ in range(10):
            operation()
        with _counting(cluster) as counter:
            for _ in range(CALLS):
                operation()
    # This is an average, because one follower handles several writes in one batch.
    assert counter.calls / CALLS <= budget(MEASURED_CALLS[begin])


IDLE_S = 20
MEASURED_IDLE_PASSES = 605
MEASURED_IDLE_CALLS = 53_832


class _Passes(trio.abc.Instrument):
    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


def test_idle_time_stays_within_its_budgets_of_scheduler_passes_and_python_calls() -> None:
    with SimulatedCluster() as cluster:
        cluster.client().kv.put("k", b"v")
        cluster.advance(10)  # after a write, the leader sends heartbeats more often for a while
        passes = _Passes()
        cluster._running().post(trio.lowlevel.add_instrument, passes)
        with _counting(cluster) as counter:
            cluster.advance(IDLE_S)
        assert 0 < passes.count <= budget(MEASURED_IDLE_PASSES)
        assert 0 < counter.calls <= budget(MEASURED_IDLE_CALLS)


@contextmanager
def _counting(cluster: SimulatedCluster) -> Iterator[Counter]:
    """Count tauraft's function calls in this thread and in the engine thread."""
    engine, counter, before = cluster._running(), Counter(), sys.getprofile()
    engine.post(lambda _: sys.setprofile(counter), None)
    sys.setprofile(counter)
    try:
        yield counter
    finally:
        sys.setprofile(before)
        engine.post(lambda _: sys.setprofile(None), None)
