"""Tests that history and SQL use little memory even for large rows, and that their failures never reach the replica."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from tauraft.errors import Compacted, Refused
from tauraft.limits import MIB
from tauraft.server.sql import backlog, history, lines, recorder
from tauraft.server.sql.database import Database, Question
from tauraft.server.sql.history import HistoryEnd, HistoryFiles
from tauraft_primitives.kv.messages import Delete, DeleteRange, Put
from tests.server.sql.recorded_machine import Desk, desk_at

KEYS = 80
VALUE = b"\xff" * 100_000
DELETIONS = "SELECT count(*), count(DISTINCT key) FROM history WHERE view = 'tauraft_kv_kv' AND value IS NULL"


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    with desk_at(tmp_path, max_bytes=256 * MIB) as desk:
        yield desk


def fill(desk: Desk, keys: int, value: bytes) -> int:
    session = desk.replica.open()
    for number in range(keys):
        session.run(Put(f"k/{number}", value))
        trio.run(desk.recorder.flush)
    return desk.replica.machine.state.revision


def delete_all(desk: Desk) -> None:
    desk.replica.open().run(DeleteRange("k/", "k0"))


def peak_bytes(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def raising(error: Exception) -> Callable[..., Any]:
    def fail(*arguments: object, **options: object) -> None:
        raise error

    return fail


def test_one_command_that_deletes_many_large_rows_is_recorded_in_little_memory(desk: Desk) -> None:
    before = fill(desk, KEYS, VALUE)
    delete_all(desk)
    assert peak_bytes(lambda: trio.run(desk.recorder.flush)) < 8 * MIB
    assert desk.ask(DELETIONS) == [(KEYS, KEYS)]
    assert desk.ask("SELECT value FROM kv WHERE key = 'k/7'", as_of=before) == [(VALUE,)]


@pytest.mark.slow
def test_large_rows_and_their_history_are_loaded_for_sql_in_little_memory(desk: Desk) -> None:
    with desk_at(None) as other:
        other.ask("SELECT 1")  # imports DuckDB
    fill(desk, KEYS, VALUE)
    assert peak_bytes(lambda: desk.ask("SELECT 1")) < 8 * MIB
    assert desk.ask("SELECT count(*), sum(octet_length(value)) FROM kv") == [(KEYS, KEYS * len(VALUE))]


def test_a_large_block_of_an_earlier_release_is_opened_in_little_memory(desk: Desk) -> None:
    files = desk.recorder._writer.history
    files.append((b'1\t0\tview\t"k"\t\t"' + b"x" * 100_000 + b'"\n') * 100, HistoryEnd(1_000, 1_000))
    assert peak_bytes(files.open) < 4 * MIB
    assert files.stand == HistoryEnd(1_000, 1_000)


def test_a_running_query_sees_all_of_a_large_revision_or_none(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(desk, 10, b"v")
    desk.ask("SELECT 1")
    monkeypatch.setattr(lines, "BLOCK_BYTES", 100)
    seen, stage = [], Database.stage_changes

    def stage_and_query(database: Database, text: bytes) -> None:
        stage(database, text)
        with database._writer.cursor() as cursor:
            seen.append(cursor.execute("SELECT count(*) FROM kv").fetchone())

    monkeypatch.setattr(Database, "stage_changes", stage_and_query)
    delete_all(desk)
    assert desk.ask("SELECT count(*) FROM kv") == [(0,)]
    assert len(seen) > 2
    assert set(seen) == {(10,)}


@pytest.mark.parametrize("lost_blocks", [1, 2])
def test_a_revision_of_which_a_crash_left_some_blocks_is_recorded_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost_blocks: int
) -> None:
    monkeypatch.setattr(lines, "BLOCK_BYTES", 100)
    with desk_at(tmp_path) as desk:
        fill(desk, 10, b"v")
        delete_all(desk)
        trio.run(desk.recorder.flush)
    (live,) = tmp_path.glob("*.tsv")
    content = live.read_bytes().splitlines(keepends=True)
    heads = [place for place, line in enumerate(content) if line.split(b"\t")[2] == b"#"]
    live.write_bytes(b"".join(content[: heads[-lost_blocks]]))
    with desk_at(tmp_path) as desk:
        before = fill(desk, 10, b"v")
        delete_all(desk)
        assert desk.ask(DELETIONS) == [(10, 10)]
        assert desk.ask("SELECT count(*) FROM kv", as_of=before) == [(10,)]


def test_deletions_are_recorded_even_if_their_rows_exceed_the_backlog_limit(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(desk, 5, VALUE)
    for name in ("BATCH_BYTES", "BEHIND_BYTES", "MAX_BYTES"):
        monkeypatch.setattr(backlog, name, len(VALUE))
    session = desk.replica.open()
    for number in range(5):
        session.run(Delete(f"k/{number}"))
    assert desk.ask(DELETIONS) == [(5, 5)]


def test_a_deletion_that_is_larger_than_the_history_leaves_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(backlog, "MAX_BYTES", 2 * len(VALUE))
    with desk_at(tmp_path, max_bytes=4 * len(VALUE)) as desk:
        before = fill(desk, 5, VALUE)
        delete_all(desk)
        assert "more than history can hold" in caplog.text
        with pytest.raises(Compacted):
            desk.ask("SELECT 1", as_of=before)


@pytest.mark.slow
@pytest.mark.parametrize("error", [MemoryError(), OSError(28, "No space left on device"), ValueError("a bug")])
@pytest.mark.parametrize(("owner", "name"), [(lines, "_json"), (backlog.Backlog, "shapes")])
def test_a_failure_to_convert_changes_leaves_a_gap_and_recording_resumes(
    desk: Desk, caplog: pytest.LogCaptureFixture, owner: object, name: str, error: Exception
) -> None:
    session = desk.replica.open()
    before = fill(desk, 1, b"before")
    session.run(Put("k/0", b"lost"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, raising(error))
        trio.run(lambda: desk.recorder.flush(durable=True))
    assert "history has a gap" in caplog.text
    trio.run(desk.recorder.flush)
    after = fill(desk, 1, b"after")
    fill(desk, 1, b"last")
    desk.restart()
    assert desk.ask("SELECT value FROM kv", as_of=after) == [(b"after",)]
    with pytest.raises(Compacted):
        desk.ask("SELECT value FROM kv", as_of=before)


@pytest.mark.parametrize(("owner", "name"), [(history, "_head"), (HistoryFiles, "sync"), (history, "_columns_of")])
def test_changes_wait_in_memory_while_the_files_fail(tmp_path: Path, owner: object, name: str) -> None:
    with desk_at(tmp_path) as desk:
        before = fill(desk, 1, b"before")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, name, raising(OSError(28, "No space left on device")))
            for _ in range(3):
                fill(desk, 1, VALUE)
                trio.run(lambda: desk.recorder.flush(durable=True))
            assert desk.recorder.needs_replay
            assert desk.ask("SELECT value FROM kv") == [(VALUE,)]
        assert desk.ask("SELECT value FROM kv", as_of=before) == [(b"before",)]
        for _ in range(2):
            assert desk.ask("SELECT count(*) FROM history WHERE key = 'k/0'") == [(4,)]
            desk.restart()


def test_a_lasting_failure_does_not_flood_the_log(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(lines, "_json", raising(MemoryError()))
    fill(desk, 20, b"v")
    assert len(caplog.records) == 1


def test_a_failure_to_open_the_history_does_not_stop_the_start(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(desk, 1, b"v")
    monkeypatch.setattr(history, "_read", raising(MemoryError()))
    desk.restart()
    assert desk.ask("SELECT value FROM kv") == [(b"v",)]


def test_a_failure_to_load_the_state_refuses_only_that_query(desk: Desk) -> None:
    fill(desk, 1, b"v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recorder, "state_blocks", raising(MemoryError()))
        with pytest.raises(Refused, match="MemoryError"):
            desk.ask("SELECT 1")
    assert desk.ask("SELECT value FROM kv") == [(b"v",)]


def test_a_query_that_is_cancelled_while_it_waits_for_a_worker_loses_no_history(desk: Desk) -> None:
    desk.replica.open().run(Put("k", b"v"))

    async def cancel_a_query() -> None:
        with trio.CancelScope() as scope, pytest.MonkeyPatch.context() as patch:

            async def never_begin(work: object) -> None:
                scope.cancel()
                await trio.sleep_forever()

            patch.setattr(desk.recorder, "_run", never_begin)
            await desk.recorder.ask(Question("SELECT 1"), 30)

    trio.run(cancel_a_query)
    assert desk.ask("SELECT key FROM history WHERE view = 'tauraft_kv_kv'") == [("k",)]


def test_an_error_does_not_quote_a_large_value_in_full(desk: Desk) -> None:
    with pytest.raises(Refused) as caught:
        desk.ask("SELECT CAST(repeat('x', 1000000) AS INTEGER)")
    assert len(str(caught.value)) < 3_000


@pytest.mark.parametrize("has_space", [True, False])
def test_the_flush_after_a_stop_seals_a_full_file_or_leaves_no_part_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_space: bool
) -> None:
    """A program that runs only briefly makes no other flush."""

    async def stop() -> None:
        with trio.move_on_after(0):
            await desk.recorder.run()
        await desk.recorder.flush(durable=True)

    if not has_space:
        monkeypatch.setattr(history, "_columns_of", raising(OSError(28, "No space left on device")))
    with desk_at(tmp_path) as desk:
        desk.replica.open().run(Put("k", 2 * VALUE))
        trio.run(stop)
    assert [path.suffix for path in sorted(tmp_path.glob("history-*"))] == [".parquet" if has_space else ".tsv", ".tsv"]
