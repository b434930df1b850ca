"""Tests the recorder on a real state machine: SQL queries of the state, history and past, and damaged history files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, ClassVar

import pytest
import trio

from tauraft.errors import Compacted, Refused, TooLarge, Unavailable
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.protocol.system import Activate, Resume, Retire
from tauraft.server.sql import backlog, lines as text, recorder as sql
from tauraft.server.sql.database import Database, Question
from tauraft.server.sql.history import HistoryFiles
from tauraft.server.state_machine.batch import Item
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Delete, Put, Write, WriteBatch
from tauraft_primitives.locks.messages import Acquire, Release
from tests.primitives.harness import WALL_START_NS, Harness
from tests.server.sql.recorded_machine import Desk, desk_at, rows

WALL_START = datetime.fromtimestamp(WALL_START_NS / 1e9, UTC)


@dataclass(frozen=True, slots=True)
class Stock(Command[None], fsm="acme.store"):
    name: str
    count: int


class StoreV1(FSM, name="acme.store", version=1):
    items: Table[str, int]

    @applies(Stock)
    def stock(self, command: Stock, context: Context) -> None:
        self.items[command.name] = command.count


@dataclass(frozen=True, slots=True)
class ItemV2:
    count: int
    shelf: str = "?"


class StoreV2(FSM, name="acme.store", version=2):
    items: Table[str, int]
    shelves: Table[str, ItemV2]
    sql_views: ClassVar[dict[str, str]] = {
        "stock": "SELECT key AS name, shelf FROM acme_store_shelves",
        "kv": "SELECT 1",  # another plugin that was activated earlier already has this name
        "broken": "SELECT nothing FROM nowhere",
    }

    @applies(Stock)
    def stock(self, command: Stock, context: Context) -> None:
        self.items[command.name] = command.count
        self.shelves[command.name] = ItemV2(command.count, "new")

    def upgrade(self, from_version: int, context: Context) -> None:
        for name, count in self.items.items():
            self.shelves[name] = ItemV2(count)


class Greedy(FSM, name="acme.greedy"):
    items: Table[str, int]
    sql_views: ClassVar[dict[str, str]] = {"kv": "SELECT nothing FROM nowhere"}


@pytest.fixture(params=["disk", "memory"])
def desk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Desk]:
    with desk_at(tmp_path if request.param == "disk" else None) as desk:
        yield desk


@pytest.fixture
def on_disk(tmp_path: Path) -> Iterator[Desk]:
    with desk_at(tmp_path) as desk:
        yield desk


def test_sql_views_reflect_the_current_rows_of_the_tables(desk: Desk) -> None:
    session = desk.replica.open()
    session.run(Put("a", b"1"))
    assert desk.ask("SELECT key, value, version FROM tauraft_kv_kv") == [("a", b"1", 1)]
    first = session.run(Acquire("x")).value
    session.run(Put("a", b"\xff"))
    session.run(Put("b", b"2"))
    assert desk.ask("SELECT key, value FROM kv ORDER BY key") == [("a", b"\xff"), ("b", b"2")]
    assert desk.ask("SELECT name, token, session FROM locks") == [("x", first.token, session.id)]
    session.run(Delete("a"))
    session.run(Release("x", first.token))
    assert desk.ask("SELECT key FROM kv") == [("b",)]
    assert desk.ask("SELECT count(*) FROM locks") == [(0,)]


def test_a_plugin_does_not_take_the_short_name_of_a_bundled_one(caplog: pytest.LogCaptureFixture) -> None:
    with desk_at(None, replica=Harness(Greedy, KeyValue)) as desk:
        desk.replica.open().run(Put("k", b"v"))
        assert [row[0] for row in desk.ask("SELECT key FROM kv")] == ["k"]
    assert "a plugin's SQL view was left out: kv: another view already has this name" in caplog.text


def test_a_query_result_carries_the_applied_index(desk: Desk) -> None:
    desk.replica.open().run(Put("a", b"1"))
    for _ in range(2):
        told = trio.run(desk.recorder.ask, Question("SELECT 1 AS one"), 30.0)
        assert told.index == desk.replica.machine.applied_index
        assert told.columns == ("one",)
        desk.replica.open()


def test_history_has_every_change_once(on_disk: Desk) -> None:
    session = on_disk.replica.open()
    put = session.run(Put("a", b"1")).value
    session.run(WriteBatch((Write("a", b"2"), Write("b", b"3"), Write("a", b"4"))))
    session.run(Delete("b"))
    found = on_disk.ask(
        "SELECT key, value ->> 'value', at FROM history WHERE view = 'tauraft_kv_kv' AND revision >= ? ORDER BY revision, key",
        put,
    )
    assert [row[:2] for row in found] == [("a", "1"), ("a", "4"), ("b", "3"), ("b", None)]
    assert found[0][2] == WALL_START


@pytest.mark.slow
def test_as_of_a_revision_returns_the_state_at_that_revision(on_disk: Desk) -> None:
    """For every past revision, a query with ``as_of`` returns the state at that revision."""
    session = on_disk.replica.open()
    seen: dict[int, list[tuple[str, bytes]]] = {}
    commands: list[Command[Any]] = [
        Put("a", b"1"), Put("b", b"1"), Put("a", b"2"), Delete("b"), Put("c", b"1"), Put("b", b"2"), Delete("a"), Delete("c"),
    ]  # fmt: skip
    for command in commands:
        session.run(command)
        table = on_disk.replica.fsm(KeyValue).kv
        seen[on_disk.replica.machine.state.revision] = [(key, row.value) for key, row in table.items()]
    for revision, state in seen.items():
        assert on_disk.ask("SELECT key, value FROM kv ORDER BY key", as_of=revision) == state, revision
        assert on_disk.ask("SELECT max(revision) FROM history", as_of=revision) == [(revision,)]
    assert on_disk.ask("SELECT key, value FROM kv ORDER BY key") == [("b", b"2")]
    with pytest.raises(Refused, match="is in the future"):
        on_disk.ask("SELECT 1", as_of=on_disk.replica.machine.state.revision + 1)


def test_as_of_a_time_uses_the_last_revision_up_to_that_time(on_disk: Desk) -> None:
    session = on_disk.replica.open()
    for minute in range(3):
        session.run(Put("k", b"%d" % minute))
        on_disk.replica.advance(60)
    for seconds, value in ((0, b"0"), (59, b"0"), (60, b"1"), (150, b"2"), (1e6, b"2")):
        at = WALL_START + timedelta(seconds=seconds)
        assert on_disk.ask("SELECT value FROM kv", as_of=at) == [(value,)], seconds
    with pytest.raises(Compacted):
        on_disk.ask("SELECT 1", as_of=WALL_START - timedelta(seconds=1))


def test_in_memory_history_has_the_changes_from_before_the_first_query() -> None:
    with desk_at(None) as desk:
        session = desk.replica.open()
        first = session.run(Put("a", b"1")).value
        session.run(Put("a", b"2"))
        assert not desk.recorder.backlog.is_recording
        assert desk.ask("SELECT value FROM kv", as_of=first) == [(b"1",)]
        session.run(Put("a", b"3"))
        assert desk.ask("SELECT count(*) FROM history WHERE key = 'a'", since=first - 1) == [(3,)]


@pytest.mark.slow
def test_in_memory_history_stays_bounded() -> None:
    with desk_at(None) as desk:
        desk.recorder._writer.history._max_bytes = 4_000
        session = desk.replica.open()
        for number in range(50):
            session.run(Put("k", b"%d" % number))
            assert desk.ask("SELECT value FROM kv WHERE key = 'k'") == [(b"%d" % number,)]
        (kept,) = desk.ask("SELECT count(*) FROM history", since=desk.reach().dropped)
        assert 0 < kept[0] < 40
        assert desk.ask("SELECT count(*) FROM partial_history") == [kept]
        with pytest.raises(Compacted):
            desk.ask("SELECT 1", as_of=5)


def test_a_restart_goes_on_without_a_gap(on_disk: Desk) -> None:
    session = on_disk.replica.open()
    first = session.run(Put("k", b"1")).value
    trio.run(on_disk.recorder.flush)
    on_disk.restart()
    session.run(Put("k", b"2"))
    assert on_disk.ask("SELECT value FROM kv", as_of=first) == [(b"1",)]
    assert not on_disk.has_gap


def test_entries_applied_again_are_recorded_once(tmp_path: Path) -> None:
    """After a crash, the log is replayed from the snapshot, although the history already has some of those entries."""

    def commands(desk: Desk, numbers: range) -> None:
        session = desk.replica.open()
        for number in numbers:
            session.run(Put("k", b"%d" % number))

    with desk_at(tmp_path) as desk:
        commands(desk, range(20))
        trio.run(desk.recorder.flush)
    with desk_at(tmp_path) as desk:
        commands(desk, range(20))  # the same commands again, as in a replay of the log
        desk.replica.open().run(Put("k", b"last"))
        found = desk.ask("SELECT count(*), count(DISTINCT revision) FROM history WHERE view = 'tauraft_kv_kv'")
        assert found == [(21, 21)]
        assert not desk.has_gap


@pytest.mark.parametrize("block", [1, 4_096])
def test_an_entry_of_which_a_crash_left_a_part_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block: int
) -> None:
    monkeypatch.setattr(text, "BLOCK_BYTES", 1)

    def commit(desk: Desk) -> None:
        """Commit three commands in one log entry."""
        session, registry = desk.replica.open(), desk.replica.registry
        puts = [Put("k", b"%d" % number) for number in range(3)]
        items = [Item(session.id, 1 + n, 0, 0, registry.encode(put), None) for n, put in enumerate(puts)]
        desk.replica.commit(items)

    with desk_at(tmp_path) as desk:
        commit(desk)
        trio.run(desk.recorder.flush)
    (live,) = tmp_path.glob("*.tsv")
    content = live.read_bytes()
    lines = content.splitlines(keepends=True)
    heads = [place for place, one in enumerate(lines) if one.split(b"\t")[2] == b"#"]
    live.write_bytes(b"".join(lines[: heads[-1]]))  # the entry's last block never reached the disk
    monkeypatch.setattr(text, "BLOCK_BYTES", block)
    with desk_at(tmp_path) as desk:
        commit(desk)
        found = desk.ask(
            "SELECT value ->> 'value', count(*) FROM history WHERE view = 'tauraft_kv_kv' GROUP BY 1 ORDER BY 1"
        )
        assert found == [("0", 1), ("1", 1), ("2", 1)]
        assert not desk.has_gap


def test_changes_missed_while_the_recorder_was_closed_leave_a_gap(on_disk: Desk) -> None:
    session = on_disk.replica.open()
    old = session.run(Put("k", b"1")).value
    trio.run(on_disk.recorder.flush)
    on_disk.recorder.close()
    lost = session.run(Put("k", b"2")).value  # not recorded, and not replayed from the log either
    on_disk.recorder = on_disk.make()
    trio.run(on_disk.recorder.open)
    session.run(Put("k", b"3"))
    changes = "SELECT revision FROM partial_history WHERE view = 'tauraft_kv_kv' ORDER BY 1"
    assert on_disk.ask(changes) == [(old,), (lost + 1,)]
    assert on_disk.ask("SELECT value FROM kv", as_of=lost) == [(b"2",)]
    with pytest.raises(Compacted) as caught:
        on_disk.ask("SELECT 1", as_of=old)
    assert caught.value.oldest == lost


@pytest.mark.parametrize("damage", ["deleted", "garbage", "empty", "directory"])
def test_queries_succeed_after_the_history_files_are_damaged_or_deleted(
    on_disk: Desk, tmp_path: Path, damage: str
) -> None:
    session = on_disk.replica.open()
    session.run(Put("k", b"1"))
    trio.run(on_disk.recorder.flush)
    on_disk.recorder.close()
    for path in tmp_path.iterdir():
        if damage == "deleted" or damage == "directory":
            path.unlink()
        else:
            path.write_bytes(b"" if damage == "empty" else os.urandom(3_000))
        if damage == "directory":
            path.mkdir()
    on_disk.recorder = on_disk.make()
    trio.run(on_disk.recorder.open)
    session.run(Put("k", b"2"))
    assert on_disk.ask("SELECT value FROM kv") == [(b"2",)]


def test_a_failed_history_write_is_logged_and_queries_keep_working(
    on_disk: Desk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    session = on_disk.replica.open()
    session.run(Put("k", b"1"))

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(HistoryFiles, "append", full)
    trio.run(on_disk.recorder.flush)
    session.run(Put("k", b"2"))
    assert on_disk.ask("SELECT value FROM kv") == [(b"2",)]
    assert "No space left" in caplog.text


def test_a_revision_of_several_frames_is_recorded_whole_and_once(
    on_disk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a lock is handed over, the grant is a separate frame with the same revision as the release."""
    monkeypatch.setattr(text, "BLOCK_BYTES", 1)
    alice, bob = on_disk.replica.open(), on_disk.replica.open()
    first = alice.run(Acquire("x", reason="a" * 10)).value
    bob.run(Acquire("x"))
    alice.end()
    assert first.token < on_disk.replica.machine.state.revision
    found = on_disk.ask(
        "SELECT count(*), count(DISTINCT (view, key)) FROM history WHERE revision = ?",
        on_disk.replica.machine.state.revision,
    )
    assert found[0][0] == found[0][1] > 3
    assert len(on_disk.ask("SELECT * FROM locks")) == 1


def test_a_recorder_that_falls_behind_leaves_a_gap_and_bounds_its_backlog(
    on_disk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, changes in {"BATCH_CHANGES": 10, "BEHIND_CHANGES": 20, "MAX_CHANGES": 50}.items():
        monkeypatch.setattr(backlog, name, changes)
    session = on_disk.replica.open()
    session.run(Put("k", b"before"))
    assert on_disk.ask("SELECT value FROM kv") == [(b"before",)]
    for number in range(80):  # the recorder's worker does not run between these commands
        session.run(Put("k", b"%d" % number))
    assert sum(batch.changes for batch in on_disk.recorder.backlog.batches) <= 60
    assert on_disk.has_gap
    assert on_disk.ask("SELECT value FROM kv") == [(b"79",)]
    with pytest.raises(Compacted):
        on_disk.ask("SELECT 1", as_of=3)


def test_a_backlog_over_the_byte_limit_leaves_a_gap(on_disk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, size in {"BATCH_BYTES": 10_000, "BEHIND_BYTES": 50_000, "MAX_BYTES": 100_000}.items():
        monkeypatch.setattr(backlog, name, size)
    session = on_disk.replica.open()
    for _ in range(5):
        session.run(Put("k", b"x" * 30_000))
    assert on_disk.has_gap


def test_rows_that_are_being_written_count_towards_the_nodes_memory(
    on_disk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, size in {"BATCH_BYTES": 10_000, "BEHIND_BYTES": 50_000, "MIN_BUDGET_BYTES": 0}.items():
        monkeypatch.setattr(backlog, name, size)
    recorder, session = on_disk.recorder, on_disk.replica.open()
    recorder.backlog.budget_bytes = lambda: 100_000
    run = recorder._run

    async def run_while_more_arrives(work: Any) -> Any:
        monkeypatch.setattr(recorder, "_run", run)
        for key in "de":
            session.run(Put(key, bytes(60_000)))
        return await run(work)

    for key in "ab":
        session.run(Put(key, bytes(60_000)))
    assert not on_disk.has_gap
    session.run(Put("c", bytes(60_000)))
    monkeypatch.setattr(recorder, "_run", run_while_more_arrives)
    trio.run(recorder.flush)
    assert on_disk.has_gap


def test_an_upgrade_adds_its_columns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    replica = Harness(KeyValue, StoreV1, StoreV2, activate=False)
    digests = {(name, version): digest for name, version, digest in replica.registry.supported()}
    for name, version in (("tauraft.kv", 1), ("acme.store", 1)):
        replica.system(Activate(name, version, digests[name, version]))
    with desk_at(tmp_path, replica=replica) as desk:
        session = desk.replica.open()
        first = desk.replica.machine.state.revision
        session.run(Stock("bolts", 3))
        before = desk.replica.machine.state.revision
        assert desk.ask("SELECT key, value FROM acme_store_items") == [("bolts", 3)]
        replica.system(Activate("acme.store", 2, digests["acme.store", 2]))
        session.run(Stock("nuts", 5))
        assert desk.ask("SELECT key, count, shelf FROM acme_store_shelves ORDER BY 1") == [
            ("bolts", 3, "?"),
            ("nuts", 5, "new"),
        ]
        assert desk.ask("SELECT name FROM stock ORDER BY 1") == [("bolts",), ("nuts",)]
        assert desk.ask("SELECT count(*) FROM kv") == [(0,)]
        assert "broken" in caplog.text
        assert desk.ask("SELECT value FROM history WHERE view = 'acme_store_items' ", as_of=before, since=first) == [
            ("3",)
        ]


def with_store_v1(**options: Any) -> Harness:
    replica = Harness(KeyValue, StoreV1, StoreV2, activate=False, **options)
    activate(replica, "tauraft.kv", 1)
    activate(replica, "acme.store", 1)
    return replica


def activate(replica: Harness, *version: Any) -> None:
    replica.system(Activate(*next(one for one in replica.registry.supported() if one[:2] == version)))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["upgraded", "retired and resumed"])
@pytest.mark.parametrize("has_files", [True, False])
def test_an_upgrade_cuts_off_the_past_of_only_the_tables_that_it_replaces(how, has_files, tmp_path) -> None:
    with desk_at(tmp_path if has_files else None, replica=with_store_v1()) as desk:
        replica, session = desk.replica, desk.replica.open()
        session.run(Put("k", b"old"))
        session.run(Stock("bolts", 3))
        before = replica.machine.state.revision
        if has_files:
            desk.ask("SELECT 1")
        if how != "upgraded":
            replica.system(Retire("acme.store"))
            replica.system(Resume("acme.store"))
        activate(replica, "acme.store", 2)
        after = replica.machine.state.revision
        session.run(Put("k", b"new"))
        session.run(Stock("nuts", 5))
        for _ in range(2):
            assert desk.ask("SELECT value FROM kv", as_of=before) == [(b"old",)]
            assert desk.ask("SELECT name FROM stock", as_of=after) == [("bolts",)] * (how == "upgraded")
            assert all(not view.startswith("#") for (view,) in desk.ask("SELECT view FROM partial_history"))
            replaced = desk.ask("SELECT view, value FROM partial_history WHERE key IS NULL")
            assert replaced == [("acme_store_shelves" if how == "upgraded" else "acme_store_items", None)]
            queries = ["SELECT count(*) FROM stock", "FROM stock WHERE name = 'x' LIMIT 1"]
            if how == "upgraded":
                assert desk.ask("FROM acme_store_items", as_of=before) == [("bolts", 3)]
            else:
                queries.append("FROM acme_store_items")
            for query in queries:
                with pytest.raises(Compacted, match=r"acme\.store was upgraded") as caught:
                    desk.ask(query, as_of=before)
                assert before < caught.value.oldest <= after
            if has_files:
                desk.restart()


def test_the_past_of_a_removed_table_is_refused_as_compacted(tmp_path: Path) -> None:
    with desk_at(tmp_path, replica=with_store_v1()) as desk:
        desk.replica.open().run(Stock("bolts", 3))
        before = desk.replica.machine.state.revision
        desk.replica.system(Retire("acme.store"))
        with pytest.raises(Compacted, match="acme_store_items was removed"):
            desk.ask("FROM acme_store_items", as_of=before)
        with pytest.raises(Refused, match="does not exist"):
            desk.ask("FROM acme_store_item", as_of=before)


def test_below_level_8_the_files_have_only_what_the_previous_release_reads(tmp_path: Path) -> None:
    with desk_at(tmp_path, replica=with_store_v1(level=7)) as desk:
        desk.replica.open().run(Stock("bolts", 3))
        before = desk.replica.open().run(Put("k", b"old")).value
        activate(desk.replica, "acme.store", 2)
        assert desk.ask("SELECT value FROM kv", as_of=before) == [(b"old",)]
        with pytest.raises(Compacted):
            desk.ask("FROM acme_store_items", as_of=before)
    (live,) = tmp_path.glob("*.tsv")
    lines = [line.split(b"\t") for line in live.read_bytes().splitlines()]
    assert {len(fields) for fields in lines} == {6}
    assert all(fields[3] for fields in lines)


def test_retention_drops_the_oldest_files(tmp_path: Path) -> None:
    with desk_at(tmp_path, max_bytes=1 << 16) as desk:
        session = desk.replica.open()
        for number in range(300):
            session.run(Put("k", os.urandom(1_000)))
            if number % 10 == 0:  # a larger batch would make one file exceed the size limit of the whole history
                trio.run(desk.recorder.flush)
        assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 3 << 16
        (first, last) = desk.ask("SELECT min(revision), max(revision) FROM history", since=desk.reach().dropped)[0]
        assert 5 < first < last == desk.replica.machine.state.revision
        assert len(desk.ask("SELECT value FROM kv", as_of=last - 5)) == 1
        with pytest.raises(Compacted):
            desk.ask("SELECT 1", as_of=4)


def test_changes_in_sealed_files_appear_once_in_history(tmp_path: Path) -> None:
    """This must hold both while the query database stays open and after it is reloaded."""
    with desk_at(tmp_path, max_bytes=8 << 20) as desk:
        desk.recorder._writer.history._file_bytes = 4_000
        session = desk.replica.open()
        for number in range(1, 101):
            session.run(Put("k", b"%d" % number))
            if number % 10 == 0:
                assert desk.ask("SELECT count(*) FROM history WHERE view = 'tauraft_kv_kv'") == [(number,)]
        assert any(path.suffix == ".parquet" for path in tmp_path.iterdir())
        desk.restart()
        assert desk.ask("SELECT count(*), count(DISTINCT revision) FROM history WHERE view = 'tauraft_kv_kv'") == [
            (100, 100)
        ]
        assert desk.ask("SELECT value FROM kv", as_of=desk.replica.machine.state.revision - 50) == [(b"50",)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        "INSERT INTO internal.state VALUES ('a', 'b', 'c')",
        "DELETE FROM internal.recent",
        "CREATE TABLE mine (x INT)",
        "DROP VIEW kv",
        "EXPLAIN ANALYZE DELETE FROM internal.state",
        "COPY (SELECT 1) TO '/tmp/stolen.csv'",
        "EXPLAIN ANALYZE COPY (SELECT 1) TO '{history}/stolen.csv'",
        "EXPLAIN (ANALYZE, FORMAT json) COPY (SELECT 1) TO '{history}/stolen.csv'",
        "/* a */ EXPLAIN -- b\n ANALYZE COPY (SELECT 1) TO '{history}/stolen.csv'",
        "ATTACH '/tmp/other.duckdb'",
        "INSTALL httpfs",
        "SET threads = 8",
        "SET enable_external_access = true",
        "PRAGMA database_list",
        "CALL pragma_version()",
        "SELECT 1; SELECT 2",
        "",
        "selec 1",
        "SELECT * FROM read_text('/etc/hostname')",
        "SELECT * FROM '/etc/hostname'",
        "SELECT * FROM read_csv('/etc/passwd')",
        "SELECT * FROM glob('/etc/*')",
        "SELECT * FROM secret",
        "SELECT nothing FROM kv",
        "SELECT ?",
    ],
)
def test_writes_file_access_and_invalid_statements_are_refused(on_disk: Desk, tmp_path: Path, query: str) -> None:
    secret = {"a": 1}
    assert secret
    on_disk.ask("SELECT 1")
    with pytest.raises(Refused) as caught:
        on_disk.ask(query.replace("{history}", str(on_disk.directory)))
    assert caught.value.code == "sql"
    assert "\n" not in str(caught.value)
    assert not Path("/tmp/stolen.csv").exists()
    assert not list(tmp_path.glob("stolen*"))


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "ANALYZE", "(FORMAT json)", "(ANALYZE, FORMAT json)"])
def test_an_explain_query_returns_a_plan(desk: Desk, options: str) -> None:
    assert desk.ask(f"EXPLAIN {options} SELECT key FROM kv WHERE key = 'a'")


def test_sql_values_are_returned_as_python_types(desk: Desk) -> None:
    now = datetime(2026, 1, 27, 14, 3, tzinfo=UTC)
    ((row),) = desk.ask(
        "SELECT $1, CAST('2026-01-27' AS DATE), 1.50, 170141183460469231731687303715884105727::HUGEINT, [1, NULL], "
        "{'a': TIMESTAMPTZ '2026-01-27 14:03:00+00'}, INTERVAL 3 HOURS, $2, NULL, MAP {'k': 1}, TIME '10:00'",
        now, b"\0\xff",
    )  # fmt: skip
    from datetime import date, time
    from decimal import Decimal

    assert row == (
        now, date(2026, 1, 27), Decimal("1.50"), 2**127 - 1, [1, None], {"a": now}, timedelta(hours=3), b"\0\xff", None,
        {"k": 1}, time(10),
    )  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    ["SELECT at FROM history", "SELECT max(at) AS at FROM history WHERE at < now()", "SELECT history.at, at::DATE FROM history",
     "SELECT 'at', \"at\" FROM history -- at\nORDER BY at", "SELECT at AT TIME ZONE 'UTC' FROM history"],
)  # fmt: skip
def test_the_column_at_can_be_used_without_quotes(desk: Desk, query: str) -> None:
    desk.ask(query)


@pytest.mark.slow
def test_a_result_is_bounded(desk: Desk) -> None:
    with pytest.raises(TooLarge):
        desk.ask("SELECT * FROM range(1000000)")
    with pytest.raises(TooLarge):
        desk.ask("SELECT repeat('x', 1000000) FROM range(100)")
    assert len(desk.ask("SELECT * FROM range(1000)")) == 1_000


def test_a_long_query_is_stopped(desk: Desk) -> None:
    desk.ask("SELECT 1")

    async def story() -> None:
        async def in_thread(work: Callable[[], Any]) -> Any:
            return await trio.to_thread.run_sync(work)

        desk.recorder._run = in_thread
        with pytest.raises(Unavailable, match="exceeded its timeout"):
            question = Question("SELECT count(*) FROM range(10000000000) a, range(1000) b WHERE a.range + b.range = -1")
            await desk.recorder.ask(question, 0.2)
        assert rows(await desk.recorder.ask(Question("SELECT 1"), 10)) == [(1,)]

    trio.run(story)


def test_writes_during_the_initial_load_into_duckdb_are_applied_once(
    on_disk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql, "ROWS_A_SLICE", 10)
    monkeypatch.setattr(sql, "ROWS_A_LOAD", 20)
    session = on_disk.replica.open()
    for number in range(500):
        session.run(Put(f"k{number:03}", b"old"))

    async def story() -> list[tuple[Any, ...]]:
        async def write() -> None:
            for number in range(0, 500, 7):
                session.run(Put(f"k{number:03}", b"new"))
                session.run(Delete(f"k{number + 1:03}"))
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await on_disk.recorder.ask(Question("SELECT 1"), 30)
        return rows(await on_disk.recorder.ask(Question("SELECT key, value FROM kv ORDER BY key"), 30))

    table = on_disk.replica.fsm(KeyValue).kv
    assert trio.run(story) == [(key, row.value) for key, row in table.items()]


def test_a_query_during_a_replay_does_not_hide_the_rest_of_it_from_later_queries(tmp_path: Path) -> None:
    for is_replay in (False, True):
        with desk_at(tmp_path) as desk:
            session = desk.replica.open()
            session.run(Put("a", b""))
            if is_replay:
                assert desk.ask("SELECT key FROM kv") == [("a",)]
            session.run(Put("b", b""))
            assert desk.ask("SELECT key FROM kv ORDER BY key") == [("a",), ("b",)]


def test_a_query_updates_the_database_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    updates, add_changes = [], Database.add_changes
    with desk_at(tmp_path) as desk:
        session = desk.replica.open()
        desk.ask("FROM kv")
        monkeypatch.setattr(Database, "add_changes", lambda *arguments: updates.append(add_changes(*arguments)))
        assert (desk.ask("SELECT key FROM kv"), len(updates)) == ([], 0)
        session.run(Put("a", b"1"))
        assert (desk.ask("SELECT key FROM kv"), len(updates)) == ([("a",)], 1)
