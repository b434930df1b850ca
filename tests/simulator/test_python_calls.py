"""Limits the number of tauraft function calls that one put, get or lock costs, in the client and three members.

``tests/transport/test_carrier_calls.py`` counts the calls for a message on a real connection.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tauraft.simulator import world
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing import SimulatedCluster
from tests.counting import Counter, budget
from tests.simulator.counted_operations import Operation, getting, make_links_alike, putting

CALLS = 40  # few enough to end before the next snapshot, which simulated nodes take very often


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
