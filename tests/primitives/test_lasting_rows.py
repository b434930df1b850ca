"""Runs each call that docs/reference/quota-rules.md gives for deleting a row that would otherwise stay."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from tauraft.testing import MemoryCluster
from tests.docs.pages import DOCS

SECTION = (
    (DOCS / "reference/quota-rules.md").read_text(encoding="utf-8").split("## Rows that stay")[1].split("\n## ")[0]
)
CALLS = re.findall(r"\| `cluster\.(.+?)`", SECTION)
NAMES = {"name": "it", "count": 1, "parties": 1, "permits": 1, "rate": 1_000, "burst": 1}
CREATED_BY = {
    "kv.delete(name)": lambda cluster: cluster.kv.put("it", "value"),
    "counter(name).reset()": lambda cluster: cluster.counter("it").add(),
    "ids(name).forget()": lambda cluster: cluster.ids("it").next(),
    "once(name).forget()": lambda cluster: cluster.once("it").run(lambda turn: None),
    "schedules.delete(name)": lambda cluster: cluster.schedules.put(
        "it", datetime(2000, 1, 1, tzinfo=UTC), function="remind", misfire="skip"
    ),
    "queue(name).purge(dead=True)": lambda cluster: (
        cluster.queue("it").put("x"),
        cluster.queue("it").claim().bury("bad"),
    ),
    "queue(name).delete()": lambda cluster: (cluster.queue("it", max_attempts=2).put("x"), cluster.queue("it").purge()),
    "latch(name, count).reset()": lambda cluster: cluster.latch("it", 1).count_down(),
    "gate(name).close()": lambda cluster: cluster.gate("it").open(),
    "cyclic_barrier(name, parties).reset()": lambda cluster: cluster.cyclic_barrier("it", 1).wait(),
    "semaphore(name, permits).resize(permits)": lambda cluster: cluster.semaphore("it", 1).resize(2),
    "rate_limit(name, rate, burst).retune(rate, burst)": lambda cluster: cluster.rate_limit("it", 1_000, 1).retune(
        5, 5
    ),
}


def tables_with_lasting_rows(cluster: MemoryCluster) -> set[str]:
    cluster.advance(2)
    cluster.evict_history()
    found = {table.name for table in cluster.tables() if table.rows and table.fsm != "tauraft.system"}
    return found - {"tauraft_cron_zones"}  # the page says that these rows cannot be deleted


@pytest.fixture(scope="module")
def cluster() -> Iterator[MemoryCluster]:
    """Share one cluster between the cases, each of which must leave no rows."""
    with MemoryCluster() as cluster:
        yield cluster


@pytest.mark.parametrize("call", sorted({*CALLS, *CREATED_BY}))
def test_the_documented_call_deletes_the_row(cluster: MemoryCluster, call: str) -> None:
    assert call in CALLS
    CREATED_BY[call](cluster)
    assert tables_with_lasting_rows(cluster)
    eval(f"cluster.{call}", {"cluster": cluster, **NAMES})
    assert tables_with_lasting_rows(cluster) == set()
