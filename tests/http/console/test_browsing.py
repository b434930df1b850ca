"""Tests ``cluster.tables`` and ``cluster.browse``, which return the rows of any table as SQL would show them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import tauraft
from tauraft.errors import InvalidArgument, Refused
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.testing import MemoryCluster


@pytest.fixture
def cluster(tauraft_cluster: MemoryCluster) -> MemoryCluster:
    for number in range(25):
        tauraft_cluster.kv.put(f"key {number:02}", b"x" * 300)
    for name in ("mail", "mailing"):
        for body in (b"one", b"two"):
            tauraft_cluster.queue(name).put(body)
    return tauraft_cluster


def test_a_cursor_resumes_after_the_last_row_even_if_that_row_is_deleted(cluster: MemoryCluster) -> None:
    for reverse, deletes in ((False, True), (True, True), (False, False), (True, False)):
        found: list[str] = []
        cursor = None
        while True:
            page = cluster.browse("tauraft_kv_kv", limit=7, cursor=cursor, reverse=reverse)
            found += [row["key"] for row in page]
            if deletes:  # the cursor must work even if the last row that it returned was deleted
                cluster.kv.delete(found[-1])
            cursor = page.cursor
            if cursor is None:
                break
        assert found == sorted((f"key {number:02}" for number in range(25)), reverse=reverse)
        for key in found:
            cluster.kv.put(key, b"")


@pytest.mark.slow
def test_browse_returns_the_same_columns_and_rows_as_a_sql_query(cluster: MemoryCluster) -> None:
    cluster.lock("x", reason="billing").acquire()
    told = {table.name: table for table in cluster.tables()}
    assert told["tauraft_kv_kv"].rows == 25 and told["tauraft_kv_kv"].fsm == "tauraft.kv"
    for name in ("tauraft_kv_kv", "tauraft_queues_items", "tauraft_queues_ready", "tauraft_locks_holds"):
        rows = cluster.sql(f"SELECT * FROM {name} ORDER BY ALL")
        assert tuple(column for column, _ in told[name].columns) == rows.columns
        assert [tuple(row.values()) for row in cluster.browse(name)] == [tuple(row) for row in rows]


def test_a_client_browses_the_same_rows_as_its_node(tmp_path: Path) -> None:
    with (
        tauraft.Cluster("/raft/browsed", data_dir=tmp_path, discovery=[], expect=1) as node,
        tauraft.Client("/raft/browsed", data_dir=tmp_path) as client,
    ):
        node.queue("mail").put(b"letter")
        for under in ((), ("mail",)):
            assert client.browse("tauraft_queues_line", under=under).items == node.browse("tauraft_queues_line").items


def test_browse_filters_by_key_prefix(cluster: MemoryCluster) -> None:
    def keys(**wanted: Any) -> list[tuple[str, Any]]:
        return [(row["key_0"], row["key_1"]) for row in cluster.browse("tauraft_queues_line", **wanted)]

    assert {queue for queue, _ in keys(under=["mail"])} == {"mail"}
    assert {queue for queue, _ in keys(prefix="mail")} == {"mail", "mailing"}
    newest = keys(under=["mail"], reverse=True, limit=1)
    assert newest == [max(keys(under=["mail"]))]
    assert [row["key"] for row in cluster.browse("tauraft_kv_kv", under=["key 07"])] == ["key 07"]
    assert len(cluster.browse("tauraft_kv_kv", under=["key 0"])) == 0
    assert {len(row["value"]) for row in cluster.browse("tauraft_kv_kv", longest=10)} == {10}


@dataclass(frozen=True, slots=True)
class Log(Command[None], fsm="acme.visits"):
    key: tuple[UUID, datetime, date, time, timedelta]


class Visits(FSM, name="acme.visits"):
    by_id: Table[UUID, int]
    by_all: Table[tuple[UUID, datetime, date, time, timedelta], int]

    @applies(Log)
    def log(self, command: Log, context: Context) -> None:
        self.by_id[command.key[0]] = self.by_all[command.key] = command.key[0].int


def test_browse_filters_by_uuid_date_and_time_keys() -> None:
    rest = (datetime(2030, 1, 2, tzinfo=UTC), date(2030, 1, 2), time(12), timedelta(days=1))
    with MemoryCluster(plugins=[Visits]) as cluster:
        for number in (1, 2):
            cluster.submit(Log((UUID(int=number), *rest)))
        assert [row["value"] for row in cluster.browse("acme_visits_by_id", under=[UUID(int=2)])] == [2]
        assert [row["value"] for row in cluster.browse("acme_visits_by_all", under=[UUID(int=1), *rest])] == [1]


def test_large_rows_make_short_pages(cluster: MemoryCluster) -> None:
    for number in range(4):
        cluster.kv.put(f"large {number}", b"x" * 700_000)
    page = cluster.browse("tauraft_kv_kv", prefix="large")
    assert 1 <= len(page) < 4 and page.cursor is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ({"table": "nonsense"}, Refused),
        ({"table": "tauraft_kv_kv", "limit": 0}, InvalidArgument),
        ({"table": "tauraft_kv_kv", "limit": 1_001}, InvalidArgument),
        ({"table": "tauraft_kv_kv", "cursor": "what"}, InvalidArgument),
        ({"table": "tauraft_kv_kv", "cursor": "c0"}, InvalidArgument),
        ({"table": "tauraft_queues_line", "under": [7]}, InvalidArgument),
        ({"table": "tauraft_kv_kv", "prefix": "\ud800"}, InvalidArgument),
    ],
)
def test_browse_refuses_an_unknown_table_and_invalid_arguments(
    cluster: tauraft.Cluster, wrong: dict[str, Any], error: type
) -> None:
    with pytest.raises(error):
        cluster.browse(**wrong)
