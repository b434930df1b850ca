"""Tests the metrics of a node and of its plugins, as ``cluster.metrics()`` returns them."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

import pytest

from tauraft.fsm import FSM, QueryContext, Table
from tauraft.hookspecs import Sample, hookimpl
from tauraft.limits import MAX_MEASUREMENTS
from tauraft.testing import MemoryCluster


def value(cluster: MemoryCluster, name: str, **labels: str) -> float:
    wanted = labels | {"namespace": cluster.namespace}
    (found,) = (one.value for one in cluster.metrics() if one.name == name and dict(one.labels) == wanted)
    return found


class Shelf(FSM, name="acme.shelf"):
    things: Table[str, int]

    def measurements(self, context: QueryContext) -> Iterable[Sample]:
        yield Sample("acme_shelf_things", "gauge", float(len(self.things)), (("is_begun", str(context.revision > 0)),))


class Broken(FSM, name="acme.broken"):
    things: Table[str, int]

    def measurements(self, context: QueryContext) -> Iterable[Any]:
        yield Sample("acme_broken", "gauge", 1.0)
        raise SystemExit("nobody counted")


class Strange(FSM, name="acme.strange"):
    things: Table[str, int]

    def measurements(self, context: QueryContext) -> Iterable[Any]:
        return [("acme_strange", 1)]


class Talkative(FSM, name="acme.talkative"):
    things: Table[str, int]

    def measurements(self, context: QueryContext) -> Iterable[Sample]:
        number = 0
        while True:
            yield Sample("acme_talk", "gauge", 1.0, (("number", str(number)),))
            number += 1


class Brings:
    def __init__(self, *fsms: type[FSM]) -> None:
        self.fsms = list(fsms)

    @hookimpl
    def tauraft_fsms(self) -> list[type[FSM]]:
        return self.fsms


def test_a_plugin_adds_its_own_metrics() -> None:
    with MemoryCluster(plugins=[Brings(Shelf)]) as cluster:
        assert value(cluster, "acme_shelf_things", is_begun="True") == 0


def test_a_plugin_whose_measurements_fail_is_logged_and_other_metrics_remain(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryCluster(plugins=[Brings(Broken, Shelf, Strange)]) as cluster:
        names = {sample.name for sample in cluster.metrics()}
        assert "acme_shelf_things" in names and not {"acme_broken", "acme_strange"} & names
        assert cluster.kv.put("k", b"v"), "the node goes on"
    logged = [
        str(record.exc_info[1]) for record in caplog.records if record.exc_info and record.levelno == logging.ERROR
    ]
    assert logged == [
        "nobody counted",
        "measurements() of acme.strange must return Sample objects, got ('acme_strange', 1)",
    ]


def test_excess_measurements_of_a_plugin_are_dropped_and_reported() -> None:
    with MemoryCluster(plugins=[Brings(Talkative)]) as cluster:
        assert sum(sample.name == "acme_talk" for sample in cluster.metrics()) == MAX_MEASUREMENTS
        assert value(cluster, "tauraft_measurements_left_out", plugin="acme.talkative") == 1


def test_queue_metrics_count_items_by_state_and_give_the_oldest_items_age() -> None:
    with MemoryCluster() as cluster:
        queue = cluster.queue("mail")
        queue.put(b"1")
        cluster.advance(5)
        queue.put(b"2")
        queue.put(b"3", delay=60)
        cluster.advance(2)
        assert value(cluster, "tauraft_queue_items", queue="mail", state="ready") == 2
        assert value(cluster, "tauraft_queue_items", queue="mail", state="delayed") == 1
        assert value(cluster, "tauraft_queue_oldest_seconds", queue="mail") == pytest.approx(7, abs=1)
